"""Copies, combines and formats users' exceptions without running their constructors.

An exception consists of its class, its args and its fields. A field can be in __dict__, in a slot,
or in the C struct of a built-in base class. blank() and fill() rebuild an exception from these
parts without calling __init__, which may take other arguments or have side effects.

errors.py depends on this module, so it must not import anything from zray.
"""

import functools
import os
from types import CodeType, MemberDescriptorType
from typing import TYPE_CHECKING, Any, NamedTuple

from zray.protocol import knobs

if TYPE_CHECKING:
    import traceback
    from collections.abc import Callable


_HEAP_TYPE = 1 << 9
"""The flag of a class created at run time, whose __new__ may be user code."""
_CHAIN_DESCRIPTORS = tuple(
    vars(BaseException)[name] for name in ("__cause__", "__context__", "__suppress_context__")
)
_PACKAGE = os.path.dirname(os.path.dirname(os.path.abspath(__file__))) + os.sep


class Fields(NamedTuple):
    """The state of an exception."""

    args: tuple[Any, ...]
    members: dict[str, Any]
    """The values of slots and C struct members."""
    attributes: dict[str, Any]
    """The contents of __dict__, including notes."""


def fields_of(error: BaseException) -> Fields:
    """Return the state of an exception, without its traceback, cause and context."""
    members: dict[str, Any] = {}
    cls: Any = type(error)
    for name, member in _members(cls).items():
        try:
            value = member.__get__(error)
        except AttributeError:
            continue  # The slot was never set.
        if value is not None:  # An unset member of a C struct reads as None.
            members[name] = value
    return Fields(error.args, members, dict(vars(error)))


def blank(cls: type[Any], args: tuple[Any, ...]) -> Any:
    """Create an empty exception from the result of new_arguments().

    Raises:
        TypeError: the class cannot be instantiated in this way.
    """
    native_base: Any = cls
    while native_base.__flags__ & _HEAP_TYPE:
        native_base = native_base.__base__
    return native_base.__new__(cls, *args)


def fill(error: Any, fields: Fields) -> None:
    """Set the fields of a blank exception, bypassing its __setattr__, which may refuse them."""
    BaseException.args.__set__(error, fields.args)  # type: ignore[attr-defined]
    cls: Any = type(error)
    members = _members(cls)
    for name, value in fields.members.items():
        if name in members:
            members[name].__set__(error, value)
    vars(error).update(fields.attributes)


def new_arguments(error: BaseException) -> tuple[Any, ...]:
    """Return the arguments for __new__. An exception group's members cannot be set later."""
    return (error.message, error.exceptions) if isinstance(error, BaseExceptionGroup) else ()


def link(
    error: BaseException,
    cause: BaseException | None,
    context: BaseException | None,
    suppress_context: bool,
) -> None:
    """Set the cause and context of an exception."""
    # Use the base class's descriptors, because a frozen dataclass rejects all assignments.
    for descriptor, value in zip(
        _CHAIN_DESCRIPTORS, (cause, context, suppress_context), strict=True
    ):
        descriptor.__set__(error, value)


@functools.lru_cache(maxsize=knobs.memoized(256))
def _members(cls: Any) -> dict[str, Any]:
    """Return the descriptors of the fields that instances store outside their __dict__."""
    members: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        if base is BaseException or base is BaseExceptionGroup:
            continue  # link() and __new__ set these fields.
        for name, member in vars(base).items():
            if (base, name) == (AttributeError, "obj"):
                continue  # The object that lacks the attribute may be as large as a model.
            if type(member) is MemberDescriptorType or name == "characters_written":
                members[name] = member
    return members


# -- Ray's attribute names -----------------------------------------------------------------------

_RAY_FIELD_NAMES = {
    "traceback_str": "traceback_text",
    "proctitle": "function_name",
    "object_ref_hex": "object_id",
    "owner_address": "node_id",
}
_RAY_MESSAGE_FIELDS = ("error_msg", "error_message", "base_error_msg", "client_exc")
_RAY_DEFAULTS: dict[str, dict[str, Any]] = {
    "ActorError": {"preempted": False},
    "TaskError": {"ip": None, "actor_repr": None},
    "ObjectLostError": {"call_site": ""},
}
"""Ray's fields that zray never sets, by the name of the class that has them."""


def get_ray_field(error: BaseException, name: str) -> Any:
    """Return a field of a zray error by the name that Ray uses for it."""
    if name in _RAY_MESSAGE_FIELDS:
        return str(error.args[0]) if error.args else ""
    if name == "actor_init_failed" and "reason" in vars(error):
        is_from_task_error = bool(error.args) and isinstance(error.args[0], BaseException)
        return is_from_task_error or ".__init__ raised " in vars(error)["reason"]
    for cls in type(error).__mro__:
        if name in _RAY_DEFAULTS.get(cls.__name__, ()):
            return _RAY_DEFAULTS[cls.__name__][name]
    field_name = _RAY_FIELD_NAMES.get(name)
    if field_name is None or field_name not in vars(error):
        raise AttributeError(f"{type(error).__name__} has no {name!r}", name=name, obj=error)
    return vars(error)[field_name]


def ray_arguments[C: type](*names: str) -> Callable[[C], C]:
    """Return a decorator that lets an error class take the arguments of Ray's constructor too.

    zray's constructors take one positional argument, so a second one or a keyword of Ray's selects
    Ray's form.

    Args:
        names: the parameters of Ray's constructor, in order.
    """

    def decorate(cls: C) -> C:
        own_init: Any = cls.__init__  # type: ignore[misc]
        code = getattr(own_init, "__wrapped__", own_init).__code__
        own_names = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        ray_only = frozenset(names).difference(own_names)

        @functools.wraps(own_init)
        def init(self: Any, *args: Any, **kwargs: Any) -> None:
            if len(args) <= 1 and ray_only.isdisjoint(kwargs):
                own_init(self, *args, **kwargs)
                return
            if len(args) > len(names) or not kwargs.keys() <= set(names[len(args) :]):
                raise TypeError(f"{cls.__name__}() takes a message, or {', '.join(names)}")
            given = dict(zip(names, args, strict=False)) | kwargs
            fields = {name: value for name, value in given.items() if value is not None}
            own_init(self, _message_of(fields))
            if "traceback_str" in fields:
                fields["traceback_text"] = fields.pop("traceback_str")
            if "object_ref_hex" in fields:
                fields["object_id"] = fields.pop("object_ref_hex")
            vars(self).update(fields)

        setattr(cls, "__init__", init)  # noqa: B010 - a checker takes it for a mistake.
        return cls

    return decorate


def _message_of(fields: dict[str, Any]) -> str:
    """Return the message for the arguments of one of Ray's constructors."""
    for name in _RAY_MESSAGE_FIELDS:
        if name in fields:
            return str(fields[name])
    if "cause" in fields:
        return one_line(fields["cause"])
    return ", ".join(f"{name}={value!r}" for name, value in fields.items())


# -- exceptions with two base classes ------------------------------------------------------------


class _SubclassHookBlocker:
    """The first base of a mixed class. It hides that class from a user's __init_subclass__."""

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        """Do not call the other bases' hooks, which may reject or register the class."""


def mix(report: BaseException, cause: BaseException) -> Any:
    """Return an exception that is an instance of both classes and has the fields of both.

    The cause's field wins if both have one of the same name. The report remains available as
    ``task_error``. If the cause's class cannot be subclassed, its nearest suitable base is used.

    Raises:
        TypeError: no base of the cause's class can be subclassed.
    """
    report_class: Any = type(report)
    base: Any = type(cause)
    while True:
        try:
            mixed = blank(_mixed_class(report_class, base), new_arguments(cause))
            break
        except TypeError:
            base = base.__base__  # Some extension types cannot be subclassed or created here.
            if base is BaseException:
                raise
    vars(mixed).update(vars(report))
    fill(mixed, fields_of(cause))
    vars(mixed)["task_error"] = report
    return mixed


@functools.lru_cache(maxsize=knobs.memoized(256))
def _mixed_class(report_class: Any, cause_class: Any) -> type[Any]:
    """Create the class "TaskError(X)".

    The cache gives successive errors the same class (`type(a) is type(b)`) and bounds the number of
    such classes.
    """

    def read_from_cause(self: Any, name: str) -> Any:
        # Override the cause's __getattr__, which may rely on a field that the copy lacks.
        try:
            return getattr(vars(self)["task_error"].cause, name)
        except KeyError:
            raise AttributeError(f"{cause_class.__name__} has no {name!r} here") from None
        except AttributeError:
            return get_ray_field(self, name)

    body = {
        "__module__": report_class.__module__,
        "__doc__": cause_class.__doc__,
        "__reduce__": lambda self: (report_class.as_instanceof_cause, (self.task_error,)),
        "__getattr__": read_from_cause,
        "__str__": lambda self: str(self.task_error),
    }
    name = f"{report_class.__name__}({cause_class.__name__})"
    return type(name, (_SubclassHookBlocker, report_class, cause_class), body)


def one_line(error: BaseException) -> str:
    """Return the type and the first line of the message, even if __str__ fails."""
    try:
        lines = str(error).splitlines()
    except Exception as broken:
        lines = [f"<its __str__ raised {type(broken).__name__}>"]
    return f"{type(error).__name__}: {lines[0]}" if lines else type(error).__name__


def user_traceback(error: BaseException) -> str:
    """Format the traceback of `error` and of its causes, without zray's own frames.

    A traceback that has only frames of zray, as for a signature mismatch, is kept whole.
    """
    links = _exception_chain(error)
    if links is None:
        try:
            return _format_chain_with_stdlib(error)
        except Exception:
            # The traceback module reads attributes, and a user's __getattr__ may fail on them.
            links = [("", error)]
    parts = [
        part
        for separator, link in reversed(links)
        for part in (separator, _format_stack(link), _format_message(link))
    ]
    return "".join(parts).rstrip()


def _format_chain_with_stdlib(error: BaseException) -> str:
    import traceback

    formatted = traceback.TracebackException.from_exception(error, compact=True)
    chain: list[traceback.TracebackException | None] = [formatted]
    while chain:
        current = chain.pop()
        if current is not None:
            _drop_zray_frames(current.stack)
            chain += [current.__cause__, current.__context__, *(current.exceptions or ())]
    return "".join(formatted.format()).rstrip()


_CAUSE = "\nThe above exception was the direct cause of the following exception:\n\n"
_CONTEXT = "\nDuring handling of the above exception, another exception occurred:\n\n"
_CHAIN_MAX = knobs.tunes(16, tiny=1)
"""The traceback module formats a longer chain of exceptions."""


def _exception_chain(error: BaseException) -> list[tuple[str, BaseException]] | None:
    """Return the exception chain, each exception with the line that links it to the next one.

    Return None for an exception group or a long chain, which the traceback module must format.
    """
    links: list[tuple[str, BaseException]] = []
    link: BaseException | None = error
    while link is not None:
        if len(links) == _CHAIN_MAX or isinstance(link, BaseExceptionGroup):
            return None
        origin, separator = link.__cause__, _CAUSE
        if origin is None and not link.__suppress_context__:
            origin, separator = link.__context__, _CONTEXT
        links.append(("" if origin is None else separator, link))
        link = origin
    return links


def _format_stack(error: BaseException) -> str:
    """Return the formatted stack of an exception's traceback."""
    codes: list[CodeType] = []
    instructions: list[int] = []
    tb = error.__traceback__
    while tb is not None:
        codes.append(tb.tb_frame.f_code)
        instructions += (id(codes[-1]), tb.tb_lasti)
        tb = tb.tb_next
    key = tuple(instructions)
    entry = _stack_cache.get(key)
    if entry is None:
        import traceback

        # Substitute a plain Exception: the stack is the same, and no user code runs.
        stack = traceback.TracebackException(Exception, Exception(), error.__traceback__).stack
        _drop_zray_frames(stack)
        lines = ["Traceback (most recent call last):\n", *stack.format()] if stack else []
        entry = "".join(lines), codes
        if len(codes) <= _CACHED_DEPTH_MAX:
            if len(_stack_cache) >= _STACK_CACHE_MAX:
                knobs.reached("_STACK_CACHE_MAX")
                _stack_cache.clear()
            _stack_cache[key] = entry
    return entry[0]


_ERRORS_WITH_HINTS = (SyntaxError, ImportError, NameError, AttributeError)
"""Exceptions for which Python adds a source location or a "Did you mean" suggestion."""


def _format_message(error: BaseException) -> str:
    """Return the last lines of a traceback: the exception's type and message."""
    cls = type(error)
    if isinstance(error, _ERRORS_WITH_HINTS) or vars(error).get("__notes__") is not None:
        try:
            formatted = _format_message_with_stdlib(error)
        except Exception:
            formatted = ""  # A user's __getattr__ failed. Fall back to the type and message.
        if formatted:
            return formatted
    try:
        text = str(error)
    except Exception:
        text = "<exception str() failed>"
    name = cls.__qualname__
    if cls.__module__ not in ("__main__", "builtins"):
        name = f"{cls.__module__}.{name}"
    return f"{name}: {text}\n" if text else f"{name}\n"


def _format_message_with_stdlib(error: BaseException) -> str:
    import traceback

    tb = error.__traceback__
    last = traceback.TracebackException(type(error), error, tb, limit=0, compact=True)
    return "".join(last.format_exception_only())


_STACK_CACHE_MAX = knobs.rebuilds(64, tiny=1)
"""The number of formatted stacks that are cached."""
_CACHED_DEPTH_MAX = knobs.tunes(32, tiny=2)
"""A deeper stack is not cached."""
_stack_cache: dict[tuple[int, ...], tuple[str, list[CodeType]]] = {}
"""Formatted stacks, by the instructions that they pass through. Finding and underlining those in
the source takes ten times as long as everything else. An entry keeps its code objects alive, so
that their ids are not reused."""


def _drop_zray_frames(stack: traceback.StackSummary) -> None:
    user_frames = [frame for frame in stack if not frame.filename.startswith(_PACKAGE)]
    if user_frames:
        stack[:] = user_frames
