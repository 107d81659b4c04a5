"""Pickles by value the classes of pydantic and msgspec, which cloudpickle alone cannot rebuild.

cloudpickle creates a class without attributes, the *skeleton*, and then assigns them. msgspec fixes
the fields of a Struct when it creates the class, so that skeleton must declare them. pydantic
completes some models only at their first use, and the receiver lacks the script's names for that.
"""

import logging
import sys
from functools import partial
from typing import Any, NoReturn

import msgspec

from zray.errors import SerializationError

from .annotations import annotations_of

_OPTIONS = (
    *("frozen", "eq", "order", "repr_omit_defaults", "array_like", "gc", "weakref", "dict"),
    *("cache_hash", "omit_defaults", "forbid_unknown_fields", "tag", "tag_field"),
)
"""The options of a Struct that its __struct_config__ has."""
PLACEHOLDER_MODULE = "pydantic._internal._mock_val_ser"
Fields = dict[str, dict[str, Any]]
"""The arguments of msgspec.field() for each field that a Struct declares."""


def complete_model(cls: Any) -> None:
    """Let pydantic build a model that it has deferred, such as one that names a later class."""
    if cls.__pydantic_complete__:
        return
    if hasattr(cls, "model_rebuild"):
        rebuild = cls.model_rebuild
    else:
        rebuild = partial(sys.modules["pydantic.dataclasses"].rebuild_dataclass, cls)
    try:
        rebuild(raise_errors=False, _types_namespace={})
    except Exception:  # A use of the model raises this error, and the receiver may never use it.
        logging.getLogger("zray").debug("zray: %s stays incomplete", cls, exc_info=True)


def reduce_placeholder(value: Any) -> Any:
    """Reduce the validator or schema of an incomplete model of pydantic.

    pickle would look for __setstate__, and the placeholder's __getattr__ would recurse.
    """
    kind: Any = type(value)
    slots = {name: getattr(value, name) for name in kind.__slots__}
    return object.__new__, (kind,), slots, None, None, set_slots


def set_slots(value: Any, slots: dict[str, Any]) -> None:
    """Assign the slots of a new object. Stored pickles name this function."""
    for name, each in slots.items():
        setattr(value, name, each)


def struct_factory(cls: Any) -> Any:
    """Return the callable that stands for the metaclass when a Struct's skeleton is created."""
    options = {name: getattr(cls.__struct_config__, name) for name in _OPTIONS}
    options["tag"] = False if options["tag"] is None else options["tag"]  # None would inherit it.
    names = cls.__struct_fields__
    defaults = dict(zip(reversed(names), reversed(cls.__struct_defaults__), strict=False))
    encoded = dict(zip(names, cls.__struct_encode_fields__, strict=True))
    fields: Fields = {}
    for name in filter(encoded.__contains__, annotations_of(cls)):
        fields[name] = {"name": encoded[name]}
        default = defaults.get(name, msgspec.NODEFAULT)
        if (type(default).__module__, type(default).__name__) == ("msgspec._core", "Factory"):
            fields[name]["default_factory"] = default.factory
        elif default is not msgspec.NODEFAULT:
            fields[name]["default"] = default
    options["kw_only"] = not fields.keys() <= {*cls.__match_args__}
    return partial(make_struct, type(cls), fields, options, hasattr(cls, "__post_init__"))


def make_struct(
    metaclass: Any, fields: Fields, options: dict[str, Any], has_post_init: bool, *definition: Any
) -> Any:
    """Return the skeleton of a Struct. Stored pickles name this function."""
    name, bases, namespace = definition
    namespace |= {field: msgspec.field(**each) for field, each in fields.items()}
    namespace["__annotations__"] = dict.fromkeys(fields, Any)
    if has_post_init:  # msgspec keeps the hook that the class has at its creation.
        namespace["__post_init__"] = lambda struct: type(struct).__post_init__(struct)
    # msgspec has no public record of the rules that have given a Struct its names.
    tag, unused = options["tag"], [name]

    def refuse(_name: str) -> NoReturn:
        raise SerializationError(
            f"a subclass of {name} can't inherit its rules for tags and field names in this"
            " process, which has received that Struct. Define the subclass beside it, or both"
            " in a module"
        )

    def tag_of(subclass: str) -> Any:
        return tag if unused and unused.pop() else refuse(subclass)

    rules = {"rename": refuse, "tag": tag is not False and tag_of}
    cls = metaclass(name, bases, namespace, **options | rules)
    del cls.__annotations__
    if has_post_init:
        del cls.__post_init__
    return cls
