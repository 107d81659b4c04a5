"""Reads annotations and signatures in the same way on all Python versions.

From Python 3.14 on, annotations are evaluated at first access (PEP 649). They may then use names
that only a type checker imports, and reading `__annotations__` raises NameError.
"""

import sys
from functools import partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable
    from inspect import Signature


def annotations_of(owner: Any) -> dict[str, Any]:
    """Return the annotations of a function or class; as strings if they cannot be evaluated."""
    if sys.version_info >= (3, 14):
        import annotationlib

        try:
            return owner.__annotations__
        except Exception:  # An annotation is an arbitrary expression.
            return annotationlib.get_annotations(owner, format=annotationlib.Format.STRING)
    annotations: dict[str, Any] = owner.__annotations__
    return annotations


def reduce_forward_ref(value: Any) -> Any:
    """Reduce a ForwardRef to its text, or return None for any other value.

    From Python 3.14 on, a field of a dataclass may have one that holds the scopes around it.
    """
    kind: Any = type(value)
    if (kind.__module__, kind.__name__) != ("annotationlib", "ForwardRef"):
        return None
    return partial(kind, module=value.__forward_module__), (value.__forward_arg__,)


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> Signature:
    """Return inspect.signature(function) without evaluating its annotations."""
    import inspect

    options: dict[str, Any] = {"follow_wrapped": follow_wrapped}
    if sys.version_info >= (3, 14):
        import annotationlib

        options["annotation_format"] = annotationlib.Format.STRING
    return inspect.signature(function, **options)
