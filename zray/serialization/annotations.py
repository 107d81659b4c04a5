"""Reads annotations and signatures, whether or not Python can evaluate them.

Python evaluates annotations at their first access (PEP 649). An annotation may therefore use a name
that only a type checker imports, and reading `__annotations__` then raises NameError.
"""

import logging
import typing
from typing import TYPE_CHECKING, Any

from zray.protocol import version

if TYPE_CHECKING:
    from collections.abc import Callable
    from inspect import Signature

Annotations = dict[str, Any]
_VALUES_SINCE = 8
"""Before this cluster version, one annotation that cannot be evaluated turns all others into text.
Release 0.6 may be unable to load their values."""


def annotations_of(owner: Any) -> Annotations:
    """Return the annotations of a function or class. One that cannot be evaluated is its text."""
    try:
        annotations: Annotations = owner.__annotations__
    except Exception:  # An annotation is an arbitrary expression.
        return annotations_from(owner.__annotate__, owner)
    return annotations


def annotations_from(annotate: Any, owner: Any = None) -> Annotations:
    """Call an `__annotate__` function. An annotation that cannot be evaluated is its text."""
    from annotationlib import Format, call_annotate_function

    def read(form: Format) -> Annotations | None:
        try:
            return call_annotate_function(annotate, form, owner=owner)
        except Exception:
            logging.getLogger("zray").debug("zray: an annotation has raised", exc_info=True)
            return None

    if (complete := read(Format.VALUE)) is not None:
        return complete
    texts = read(Format.STRING) or {}
    values = (version.in_use() >= _VALUES_SINCE and read(Format.FORWARDREF)) or {}
    return texts | {name: each for name, each in values.items() if not _has_forward_ref(each)}


def _has_forward_ref(annotation: Any) -> bool:
    from annotationlib import ForwardRef

    parts = annotation if type(annotation) in (list, tuple) else typing.get_args(annotation)
    return type(annotation) is ForwardRef or any(map(_has_forward_ref, parts))


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> Signature:
    """Return inspect.signature(function) without evaluating its annotations."""
    import inspect
    from annotationlib import Format

    return inspect.signature(
        function, follow_wrapped=follow_wrapped, annotation_format=Format.STRING
    )
