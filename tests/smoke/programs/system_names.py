"""This Python has every system call and constant that zray uses outside zray/host/syscalls.py."""

import ast
import importlib
import pathlib

import zray

MODULES = {"errno", "fcntl", "mmap", "os", "resource", "select", "signal", "time"}
package = pathlib.Path(zray.__file__).parent
folders = (package, package / "brokers", package / "actors")  # rglob follows no links.
files = {path for folder in folders for path in folder.rglob("*.py")} - {
    package / "host/syscalls.py"
}
assert len(files) > 100
missing = []
for path in files:
    nodes = list(ast.walk(ast.parse(path.read_bytes())))
    imported = {each.name for node in nodes if isinstance(node, ast.Import) for each in node.names}
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            name = node.value.id
            if name in MODULES & imported and not hasattr(importlib.import_module(name), node.attr):
                missing.append(f"{path}:{node.lineno}: {name}.{node.attr}")
assert not missing, missing
