"""Finds the classes and functions that a pickle names, without loading it.

A load runs only that code, and creates only objects that it can create. pickletools.genops() would
cost ten times the load, so this module searches for the few opcodes that name code. The result may
have too much, because the program's data can look like them, but it lacks nothing.
"""

import pickle
import re
import sys
from functools import reduce
from typing import Any

from zray.protocol.code_ids import CODE_ID_BYTES

from . import blob, class_cache, closures

_FRAME_BYTES = 64 << 10
"""From this size on, pickle may start a new frame between an opcode and its operands."""
_STRING = re.compile(rb"\x8c(?=[^\0][!-~\xc2-\xf4])")
"""SHORT_BINUNICODE with a text that may be a name. A match is one byte long, so that data that
equals the opcode cannot hide the string after it."""
_MEMOIZE = b"\x94"
_GLOBAL = b"\x93\x94"
"""STACK_GLOBAL and MEMOIZE. The name comes directly before them, and the module anywhere before."""
_MEMOIZED_NAME = re.compile(_GLOBAL + rb"(?:(?<=h...)|(?<=j.{6}))", re.DOTALL)
"""BINGET or LONG_BINGET, if the data has had the same string as the name."""
_DIGESTS = re.compile(rb"\x83.zC.(.{%d})" % CODE_ID_BYTES, re.DOTALL)
"""EXT2 with a code of class_cache.py or closures.py, and SHORT_BINBYTES."""
_MISSING = object()


def may_name_code(pickled: bytes) -> bool:
    """Return False if named_in() certainly finds nothing in a pickle."""
    return pickle.STACK_GLOBAL in pickled or pickle.EXT2 in pickled


def named_in(data: bytes | memoryview) -> list[Any]:
    """Return the code and the global objects that the load of a blob would look up.

    Raises:
        LookupError: the load would have to import or fetch some, or the pickle is too large.
    """
    if len(inband := blob.pickle_in(data)) >= _FRAME_BYTES:
        raise LookupError("the pickle has several frames")
    pickled = bytes(inband)
    found = _globals_in(pickled) if _GLOBAL in pickled else []
    for digest in _DIGESTS.findall(pickled):
        found.extend(class_cache.classes_of(digest) or (closures.template_of(digest),))
    if any(each is getattr for each in found):  # It loads a method, or the member of an enum.
        names, _globals = _strings_in(pickled)
        found = [each for each in found if each is not getattr]
        classes = [base for each in found if isinstance(each, type) for base in each.__mro__]
        found += (vars(cls)[name] for cls in classes for name in names.intersection(vars(cls)))
    return found


def _globals_in(pickled: bytes) -> list[Any]:
    strings, names = _strings_in(pickled)
    modules = [sys.modules[each] for each in filter(sys.modules.__contains__, strings)]
    alternatives = [{name} for name in names]
    if _MEMOIZED_NAME.search(pickled):
        alternatives.append(strings)
    found = list[Any]()
    for candidates in alternatives:
        paths = [name.split(".") for name in candidates]
        values = (reduce(_member, path, module) for module in modules for path in paths)
        if not (present := [each for each in values if each is not _MISSING]):
            raise LookupError("the pickle names a module that this process has not imported")
        found += present
    return found


def _strings_in(pickled: bytes) -> tuple[set[str], set[str]]:
    """Return the short strings of a pickle, and those of them that name a global."""
    strings = set[str]()
    names = set[str]()
    for match in _STRING.finditer(pickled):
        start = match.end() + 1
        end = start + pickled[start - 1]
        if not pickled.startswith(_MEMOIZE, end):
            continue
        try:
            text = pickled[start:end].decode()
        except UnicodeDecodeError:
            continue  # It is data, followed by opcodes.
        strings.add(text)
        if pickled.startswith(_GLOBAL, end + 1):
            names.add(text)
    return strings, names


def _member(owner: Any, name: str) -> Any:
    """Read a module or a class without running its __getattr__, or resolving a lazy import."""
    return getattr(owner, "__dict__", {}).get(name, _MISSING)
