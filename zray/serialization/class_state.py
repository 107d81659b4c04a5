"""Sets the attributes of a class that was pickled by value.

cloudpickle keeps one class object per process for all versions of a class, and assigns its
attributes at every load. zray differs from that in four ways:

- A load never modifies a class in the process that defined it. Otherwise a returning instance would
  revert the attributes of its class and detach the methods from the program's globals.
- A load removes the attributes that the sender has deleted.
- A load removes the attributes that a task has added, unless a remote function or an actor class
  refers to the class: their globals persist in a worker.
- A journaled actor identifies a class by its name, and keeps its own code (bindings.py).
"""

from abc import ABCMeta
from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from msgspec import Struct

from . import bindings, foreign_code, generated_methods, library_classes, main_module
from .annotation_filter import AnnotationFilter
from .annotations import annotations_of

REDUCTION_LEN = 6
"""The length of a reduction with a state setter, which cloudpickle uses to pickle by value."""


class _History:
    """The record of a class that this process has sent or received."""

    def __init__(self, *, is_local: bool, skeleton: Iterable[str] = ()) -> None:
        self.is_local = is_local
        self.is_persistent = False
        self.skeleton = {*skeleton, "__slotnames__"}
        """The attributes that Python and pickle add themselves."""
        self.declared: set[str] = set()
        """The attributes of all versions so far."""
        self.version: str | None = None
        """cloudpickle's id of the class whose attributes were installed last."""


_histories: WeakKeyDictionary[type[Any], _History] = WeakKeyDictionary()
_pinned: list[dict[type[Any], dict[str, Any]]] = []
"""The arguments of the running blocks of pinning()."""


@contextmanager
def pinning(classes: dict[type[Any], dict[str, Any]]) -> Generator[None]:
    """Give classes these attributes, and let no load modify the classes during the block.

    The block may add classes. At its end, `classes` gets the attributes that each class has then.
    """
    for cls, attributes in classes.items():
        present = vars(cls)
        for name in present.keys() - attributes.keys():
            type.__delattr__(cls, name)
        for name, value in attributes.items():
            if present.get(name, present) is not value:
                type.__setattr__(cls, name, value)
    _pinned.append(classes)
    try:
        yield
    finally:
        _pinned.pop()
        for cls in classes:
            classes[cls] = {**vars(cls)}


def is_local(cls: type[Any]) -> bool:
    """Return whether this process has defined and sent the class."""
    history = _histories.get(cls)
    return history is not None and history.is_local


def version_of(definition: Any) -> str | None:
    """Return a value that changes if a class gets the attributes of another run."""
    history = _histories.get(definition)
    return None if history is None else history.version


def has_only(cls: type[Any], attributes: Iterable[str]) -> bool:
    """Return whether the class came from another process and has no other attributes than these."""
    history = _histories[cls]
    return not history.is_local and history.skeleton.union(attributes) >= vars(cls).keys()


def amend_reduction(
    cls: type[Any], reduced: Any, annotations: AnnotationFilter, *, persistent: bool
) -> Any:
    """Make cloudpickle's reduction of a class use set_class_state()."""
    if type(reduced) is not tuple or len(reduced) < REDUCTION_LEN:
        return reduced  # The class is pickled by reference.
    make, arguments, (attributes, slots), items, pairs, setter = reduced
    if issubclass(cls, Struct):
        arguments = library_classes.struct_factory(cls), *arguments[1:]
        attributes.pop("__msgspec_cache__", None)
    elif arguments[0] is type(cls) and "__slots__" in vars(cls):
        # cloudpickle's skeleton has no slots. Its instances would come back with a __dict__, which
        # the original class cannot hold.
        _metaclass, _name, bases, namespace, *_ = arguments
        if NamedTuple not in bases:
            namespace["__slots__"] = vars(cls)["__slots__"]
    if vars(cls).get("__annotate_func__") is not None:
        # cloudpickle drops the deferred annotations.
        attributes["__annotations_cache__"] = annotations_of(cls)
    attributes.pop("__classdictcell__", None)  # Only the deferred annotations use it.
    for name in ("__annotations__", "__annotations_cache__"):
        if type(attributes.get(name)) is dict:
            attributes[name] = annotations.filter_all(attributes[name])
    if "__extra_items__" in attributes:  # A TypedDict has this annotation.
        attributes["__extra_items__"] = annotations.filter(attributes["__extra_items__"])
    attributes.pop("__slotnames__", None)  # This cache of pickle's would change the digest.
    history = _histories.setdefault(cls, _History(is_local=True))
    deleted = sorted(history.declared - attributes.keys())
    if history.is_local:
        history.declared.update(attributes)
    state: tuple[Any, ...] = attributes, slots, setter, deleted, persistent
    *_fields, class_id, _extra = arguments
    make, arguments = bindings.label_reduction(cls, make, arguments, is_local=history.is_local)
    if make is bindings.make_class:
        state += class_id, bindings.active is not None
    return make, arguments, state, items, pairs, set_class_state


def set_class_state(cls: type[Any], state: tuple[Any, ...]) -> None:
    """Install one version of a class. Stored pickles name this function."""
    attributes, slots, setter, deleted, persistent, *sender = state
    class_id, is_from_actor = sender or (None, False)
    if any(cls in classes for classes in _pinned):
        return
    history = _histories.get(cls)
    if history is None:
        history = _History(is_local=cls in bindings.rebound, skeleton=vars(cls))
        history = _histories.setdefault(cls, history)
    elif history.is_local or not bindings.may_update(
        cls, class_id, attributes, is_from_actor=is_from_actor
    ):
        return
    if history.is_local:
        return
    history.version = class_id
    history.is_persistent |= persistent
    history.declared.update(attributes)
    present = vars(cls).keys() - history.skeleton
    stale = present.intersection(deleted)
    # Another metaclass may depend on attributes that it has added itself.
    if not history.is_persistent and type(cls) in (type, ABCMeta):
        stale |= present - history.declared
    for name in stale:
        with suppress(AttributeError):  # Another thread has removed it first.
            delattr(cls, name)
    generated_methods.complete_protocol(cls, attributes)
    if foreign_code.placeholders:
        generated_methods.replace_placeholders(cls, attributes)
    setter(cls, (attributes, slots))
    main_module.register(cls)
