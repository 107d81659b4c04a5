"""Pickles enum members by name, because an edit may renumber them while a value is stored."""

import copyreg
import operator
from enum import Enum, Flag
from functools import reduce
from typing import Any

from . import bindings
from .snapshots import is_by_reference


def reduce_in_message(member: Any) -> Any:
    """Reduce a member by name if its class may be rebound, or if a journal may keep the message."""
    if bindings.active is None and is_by_reference(type(member)):
        return None
    return reduce_member(member)


def reduce_member(member: Enum) -> Any:
    """Return the reduction of a member, or None if it has no name or a reduction of its own."""
    cls = type(member)
    if getattr(cls.__reduce_ex__, "__module__", None) != "enum" or cls in copyreg.dispatch_table:
        return None
    if not isinstance(member, Flag):
        return (load, (cls, member._name_)) if member._name_ in cls.__members__ else None
    # A by-value class gets its aliases and combinations only after its single flags.
    flags = [each for each in type(member) if each in member]
    is_complete = flags and reduce(operator.or_, flags) == member
    return (load, (cls, *(each._name_ for each in flags))) if is_complete else None


def load(cls: Any, name: str, *more_flags: str) -> Any:
    """Return a member by its name or an alias. Stored pickles name this function."""
    member = cls.__members__.get(name)
    if member is None and type(member := getattr(cls, name, None)) is not cls:
        raise bindings.missing_name(name, f"enum {cls.__name__}")
    return member | load(cls, *more_flags) if more_flags else member
