"""Tests durable state across a change of the node's environment, and its rollback."""

import site
import subprocess
import sys
import venv

import pytest

from tests.cluster import nodes

pytestmark = pytest.mark.slow

CART = """
import sys
class Cart:
    def __init__(self, kind):
        self.count, self.rule = 0, (lambda: 1) if kind == "lambda" else None
    def add(self):
        import colorsys, rich
        assert colorsys.__file__.startswith(sys.base_prefix), colorsys.__file__
        assert rich.__file__.startswith(sys.prefix + "/"), rich.__file__
        self.count += 1
        return self.count
"""
SHOP = f"""{CART}
import carts, zray
zray.init(sys.argv[1], namespace="shop")
def create(kind):
    options = dict(name=kind, num_cpus=0, durable=kind != "volatile" or None)
    if kind == "keys":
        return zray.KeyedActors(Cart, shards=1, **options)["ann"]
    if kind == "preload":
        options["runtime_env"] = dict(preload=["rich"])
    if kind == "module" and sys.argv[2] != "1":
        return zray.get_actor(kind)
    options |= dict(recovery="replay", lifetime="detached", get_if_exists=True)
    cls = carts.Cart if kind in ("module", "preload") else Cart
    return zray.remote(**options)(cls).remote(kind)
for kind in ("script", "keys", "module", "preload", "lambda", "volatile"):
    try:
        print(zray.get(create(kind).add.remote(), timeout=40))
    except zray.exceptions.ZrayError as error:
        print("refused" if " Python 3." in str(error) else repr(error))
"""


def counts_under(other, place, monkeypatch):
    """Run the node and the program with this Python, with the other one, and with this one."""
    place.program(CART, "carts.py")
    lines = []
    for number, python in enumerate([sys.executable, other, sys.executable], 1):
        monkeypatch.setattr(nodes, "COMMAND", [python, nodes.COMMAND[-1]])
        place.start()
        command = [python, place.program(SHOP), place.node, str(number)]
        lines.append(" ".join(subprocess.check_output(command, env=place.env, text=True).split()))
        assert place.run("stop", "--dir", str(place.node)).returncode == 0
    return lines


def test_a_revived_actor_imports_from_the_environment_of_its_node(place, monkeypatch):
    venv.create(other := place.folder / "venv", symlinks=True)
    (packages,) = other.glob("lib/*/site-packages")
    packages.rmdir()
    packages.symlink_to(site.getsitepackages()[0])
    counts = counts_under(other / "bin/python", place, monkeypatch)
    assert counts == ["1 1 1 1 1 1", "2 2 2 2 2 2", "3 3 3 3 3 3"]
