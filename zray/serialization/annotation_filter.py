"""Removes the parts of annotations that cannot be pickled, so that no annotation fails a send.

A trial pickle tests each part. `Annotated` loses the metadata that fails, and any other part that
fails becomes `Any`, so typing.get_type_hints() still works in the receiver. A trial leaves out the
annotations that it meets, because the real pickler tests those when it reaches them.

The filter also reduces the objects that keep annotations: `__annotate__` functions, forward
references, parameters of signatures, and the fields of dataclasses, attrs and pydantic.
"""

import copy
import operator
import pickle
import typing
from collections.abc import Callable, Iterator
from functools import partial
from types import CodeType, FunctionType, GenericAlias
from typing import Annotated, Any

from zray.interrupts.atomic import succeeds_on_retry

from . import contained_refs
from .annotations import Annotations, annotations_from
from .snapshots import TYPE_PARAMETERS, is_by_reference

_ALWAYS_PICKLED = frozenset(
    (str, int, bool, type(None), type(...), typing.TypeAliasType, *TYPE_PARAMETERS)
)
"""The types whose instances need no trial. type_statements.py filters the values inside them."""
_HOLDERS = {
    ("dataclasses", "Field"): ("type",),
    ("dataclasses", "InitVar"): ("type",),
    ("inspect", "Parameter"): ("_annotation",),
    ("inspect", "Signature"): ("_return_annotation",),
    ("attr", "Attribute"): ("type",),
    ("attr._make", "Attribute"): ("type",),
    ("pydantic.fields", "FieldInfo"): (
        *("annotation", "metadata", "_attributes_set", "_original_annotation"),
    ),
}
"""The attributes that hold annotations, by the module and the name of their class."""
HOLDER_MODULES = frozenset(("annotationlib", *(module for module, _name in _HOLDERS)))


class AnnotationFilter:
    """Filters the annotations of one pickle.

    Args:
        new_trial: returns a pickler that discards its output, and has a TrialFilter.
    """

    def __init__(self, new_trial: Callable[[], pickle.Pickler]) -> None:
        self._new_trial = new_trial
        self._trial: pickle.Pickler | None = None
        """The trials share its memo until one fails, so each object is tested once."""

    def filter_all(self, annotations: Annotations) -> Annotations:
        """Return the same dict if all its annotations can be pickled, or else a filtered copy."""
        filtered = {name: self.filter(each) for name, each in annotations.items()}
        is_same = all(map(operator.is_, filtered.values(), annotations.values()))
        return annotations if is_same else filtered

    def filter_globals(self, code: CodeType, variables: dict[str, Any]) -> None:
        """Filter the globals that a function needs only for annotations inside its body."""
        if CodeType in map(type, code.co_consts):
            needed = {*_names_outside_annotations(code)}
            variables |= {k: self.filter(v) for k, v in variables.items() if k not in needed}

    def filter(self, annotation: Any) -> Any:
        """Return an annotation without the parts that cannot be pickled."""
        if self._can_pickle(annotation):
            return annotation
        if type(annotation) is dict:
            return {k: self.filter(v) for k, v in annotation.items()}
        if type(annotation) is list:  # It has the metadata of a field, or a Callable's parameters.
            return [*map(self.filter, annotation)]
        if type(annotation) is tuple:
            return (*map(self.filter, annotation),)
        filtered = self._with_filtered_arguments(annotation)
        return filtered if self._can_pickle(filtered) else Any

    def _with_filtered_arguments(self, annotation: Any) -> Any:
        origin: Any = typing.get_origin(annotation)
        if origin is None:
            return Any
        if origin is Annotated:
            inner = self.filter(annotation.__origin__)
            metadata = [*filter(self._can_pickle, annotation.__metadata__)]
            return origin[inner, *metadata] if metadata else inner
        arguments = (*map(self.filter, getattr(annotation, "__args__", ())),)
        if origin is typing.Union:
            return origin[arguments]
        if isinstance(annotation, GenericAlias):
            return GenericAlias(origin, arguments)
        return annotation.copy_with(arguments) if arguments else Any

    def _can_pickle(self, value: Any) -> bool:
        kind = type(value)
        if kind in _ALWAYS_PICKLED or (issubclass(kind, type) and is_by_reference(value)):
            return True
        if kind in (GenericAlias, typing.Union):  # These have no state but their parts.
            return all(map(self._can_pickle, (typing.get_origin(value), *value.__args__)))
        trial, self._trial = self._trial or self._new_trial(), None
        refs = contained_refs.start()  # The real pickle collects the references again.
        try:
            trial.dump(value)
        except Exception:
            if succeeds_on_retry(partial(self._new_trial().dump, value)):
                raise  # An asynchronous exception, such as the program's own timeout.
            return False
        finally:
            contained_refs.stop(refs)
        self._trial = trial
        return True

    def reduce_annotate(self, annotate: FunctionType) -> tuple[Any, ...]:
        """Reduce an `__annotate__` function to a lookup of its results by their format.

        functools.update_wrapper() puts such a function into the __dict__ of a wrapper. The function
        may refer to the whole namespace of a class.
        """
        from annotationlib import Format, annotations_to_string

        values = self.filter_all(annotations_from(annotate))
        results = {int(each): values for each in Format}
        results[Format.STRING] = annotations_to_string(values)
        return getattr, (results, "get")

    def reduce_holder(self, value: Any) -> Any:
        """Reduce an object of a library that keeps an annotation, or return None for any other."""
        kind: Any = type(value)
        name = kind.__module__, kind.__name__
        if name == ("annotationlib", "ForwardRef"):  # It may hold the scopes around it.
            from annotationlib import Format

            text = value.evaluate(format=Format.STRING)
            return partial(kind, module=value.__forward_module__), (text,)
        if name not in _HOLDERS:
            return None
        held = {each: getattr(value, each) for each in _HOLDERS[name] if hasattr(value, each)}
        if (filtered := self.filter_all(held)) is held:
            return None
        twin = copy.copy(value)
        for attribute, annotation in filtered.items():
            object.__setattr__(twin, attribute, annotation)
        return twin.__reduce_ex__(5)


class TrialFilter(AnnotationFilter):
    """The filter of a trial pickle, which leaves out every annotation."""

    def filter(self, annotation: Any) -> Any:
        return None


def _names_outside_annotations(code: CodeType) -> Iterator[str]:
    # The compiler gives the parameter ".format" to the lazy parts of `type` statements.
    if code.co_name != "__annotate__" and code.co_varnames[:1] != (".format",):
        yield from code.co_names
        for constant in code.co_consts:
            if type(constant) is CodeType:
                yield from _names_outside_annotations(constant)


def is_annotate(function: FunctionType) -> bool:
    """Return whether a function computes the annotations of another object."""
    code = function.__code__
    return code.co_name == "__annotate__" and code.co_argcount == 1
