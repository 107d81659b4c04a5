"""Selects the fixtures that each Python has written, and supplies the source of their programs.

The fixture of Python 3.11 has the plain name. That of another version is in a subdirectory such as
python3.14.
"""

import os
import sys
from pathlib import Path

from zray.serialization import code_objects, older_pickles

PYTHON = "{}.{}".format(*sys.version_info)
FIRST_PYTHON = "3.11"
NO_SOURCE = "can't compile it, because it has no source file"
"""A part of the error for the code of a program that has run from stdin."""
LATER_PYTHON = "from zray.protocol import version\nversion.PYTHON = '3.99'"
"""A text for customize(), with which the code of this Python is foreign to a process."""
LATER_PYTHON_IN_0_6 = "from zray.serialization import reducers\nreducers._PYTHON = '3.99'"
load_older_pickle = older_pickles.loads

_WITH_SOURCE = """
from zray.protocol.code_ids import code_hash
from zray.serialization import code_objects, stored_code

TEXT, rebuild = {text!r}, code_objects.rebuild
stored_code.provide({{code_hash(TEXT): TEXT}})

def with_source(make, parts, filename, text_id, *rest):
    return rebuild(make, parts, filename, text_id or code_hash(TEXT), *rest)

code_objects.rebuild = with_source
"""


def written_by(python: str, fixture: Path) -> Path:
    return fixture if python == FIRST_PYTHON else fixture.parent / f"python{python}" / fixture.name


def customize(place, text: str, folder: str = "site") -> dict[str, str]:
    """Return the variables with which each Python process runs a text at its start."""
    site = place.program(text, "sitecustomize.py", folder).parent
    paths = filter(None, [str(site), place.env.get("PYTHONPATH")])
    return {"PYTHONPATH": os.pathsep.join(paths)}


def supply_source(place, program: str) -> None:
    """Load the code of a program that has run from stdin as if it had run from a file.

    The writers of the releases' fixtures have used stdin, so their code names no text, and zray
    refuses it. With the text, their logged calls still test the formats of those releases.
    """
    place.env |= customize(place, _WITH_SOURCE.format(text=program.encode()))


def supply_source_here(monkeypatch, program: str) -> None:
    """Do in this process what supply_source() does in those of a place."""
    monkeypatch.setattr(code_objects, "rebuild", code_objects.rebuild)
    exec(_WITH_SOURCE.format(text=program.encode()), {})
