"""The project's Python files, read and parsed once for all tests in tests/house.

The symlinks zray/brokers and zray/actors are not followed, so each file appears once.
"""

import ast
import gc
import os
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("zray", "brokers", "actors")
FOLDERS = (*PACKAGES, "tests", "scripts")


@dataclass(frozen=True)
class Source:
    """One Python file."""

    path: Path
    text: str

    @cached_property
    def tree(self) -> ast.Module:
        """Return the syntax tree. It is parsed lazily, because some tests need only the text."""
        tree = ast.parse(self.text, str(self.path))
        gc.freeze()  # Collections that scan all earlier trees would take most of the time.
        return tree

    @cached_property
    def nodes(self) -> list[ast.AST]:
        """Return all nodes of the syntax tree."""
        return list(ast.walk(self.tree))

    @property
    def name(self) -> str:
        """Return the path relative to the project root."""
        return str(self.path.relative_to(ROOT))

    @property
    def module(self) -> str:
        """Return the dotted module name, such as zray.brokers.node for brokers/node.py."""
        parts = list(self.path.relative_to(ROOT).with_suffix("").parts)
        if parts[0] in ("brokers", "actors"):
            parts.insert(0, "zray")
        if parts[-1] == "__init__":
            parts.pop()
        return ".".join(parts)

    def imported_module(self, node: ast.ImportFrom) -> str:
        """Return the absolute name of the module that a `from` statement names."""
        if not node.level:
            return node.module or ""
        parts = self.module.split(".")
        # A package's own __init__ counts itself as the first level.
        cut = node.level - (self.path.name == "__init__.py")
        return ".".join([*parts[: len(parts) - cut], *([node.module] if node.module else [])])

    @property
    def docstring(self) -> str:
        """Return the module's docstring, or ""."""
        return ast.get_docstring(self.tree, clean=False) or ""


def walk(folder: Path) -> Iterator[Path]:
    """Yield the files under ``folder``, skipping symlinked, cache and hidden directories."""
    for place, folders, files in os.walk(folder):
        folders[:] = sorted(
            name
            for name in folders
            if not name.startswith((".", "__pycache__")) and not Path(place, name).is_symlink()
        )
        yield from (Path(place, name) for name in sorted(files))


@cache
def _files_in(folder: str) -> tuple[Source, ...]:
    return tuple(
        Source(path, path.read_text(encoding="utf-8"))
        for path in walk(ROOT / folder)
        if path.suffix == ".py"
    )


def python_files(*folders: str) -> list[Source]:
    """Return the Python files of the given top-level directories, or of all by default."""
    return [source for folder in folders or FOLDERS for source in _files_in(folder)]


def report(problems: list[str]) -> str:
    """Return the problems as one message for an assertion."""
    once = list(dict.fromkeys(problems))
    return f"{len(once)} to mend:\n  " + "\n  ".join(once)
