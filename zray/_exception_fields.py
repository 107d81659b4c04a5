"""Exceptions taken apart and put together again, without a call of their own code.

What    A user's exception is its class, its args and its fields, wherever it keeps those: in its
        __dict__, in slots, or in the C struct of a built-in ancestor. blank() and fill() make one
        of them; __init__, which may want other arguments or have effects, does not run. mix()
        makes one exception that is of two classes. one_line() and user_traceback() tell of one.
Never   imports anything of zray, or pickles.
"""

from __future__ import annotations

import functools
import os
from types import CodeType, MemberDescriptorType
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    import traceback

_HEAP_TYPE = 1 << 9
"""The flag of a class that was not compiled in: its __new__ may be a user's."""
_LINKS = tuple(
    vars(BaseException)[name] for name in ("__cause__", "__context__", "__suppress_context__")
)
_PACKAGE = os.path.dirname(os.path.abspath(__file__)) + os.sep


class Fields(NamedTuple):
    """What an exception holds beside its class."""

    args: tuple[Any, ...]
    members: dict[str, Any]
    """Of slots and of C structs."""
    attributes: dict[str, Any]
    """Of its __dict__, notes among them."""


def fields_of(error: BaseException) -> Fields:
    """Return what an exception holds, without its traceback and what it came from."""
    members: dict[str, Any] = {}
    cls: Any = type(error)
    for name, member in _members(cls).items():
        try:
            value = member.__get__(error)
        except AttributeError:
            continue  # A slot that was never set.
        if value is not None:  # As a C struct's unset members look.
            members[name] = value
    return Fields(error.args, members, dict(vars(error)))


def blank(cls: type[Any], args: tuple[Any, ...]) -> Any:
    """Make an exception of this class that holds nothing yet, given what new_arguments() says.

    Raises TypeError where its class allows none.
    """
    maker: Any = cls
    while maker.__flags__ & _HEAP_TYPE:
        maker = maker.__base__
    return maker.__new__(cls, *args)


def fill(error: Any, fields: Fields) -> None:
    """Give a blank exception its fields. Its __setattr__ may refuse, so it is not asked."""
    BaseException.args.__set__(error, fields.args)  # type: ignore[attr-defined]
    cls: Any = type(error)
    known = _members(cls)
    for name, value in fields.members.items():
        if name in known:
            known[name].__set__(error, value)
    vars(error).update(fields.attributes)


def new_arguments(error: BaseException) -> tuple[Any, ...]:
    """Return what __new__ has to be given: a group can't be filled later."""
    return (error.message, error.exceptions) if isinstance(error, BaseExceptionGroup) else ()


def link(
    error: BaseException,
    cause: BaseException | None,
    context: BaseException | None,
    suppress_context: bool,
) -> None:
    """Say what an exception came from."""
    # By the base class, as a frozen dataclass lets nobody set anything.
    for link_of, value in zip(_LINKS, (cause, context, suppress_context), strict=True):
        link_of.__set__(error, value)


@functools.lru_cache(maxsize=256)
def _members(cls: Any) -> dict[str, Any]:
    """Return the descriptors of what instances of a class hold outside their __dict__."""
    found: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        if base is BaseException or base is BaseExceptionGroup:
            continue  # Links, and what __new__ sets.
        for name, member in vars(base).items():
            if (base, name) == (AttributeError, "obj"):
                continue  # What lacks the attribute may be a whole model: its name is enough.
            if type(member) is MemberDescriptorType or name == "characters_written":
                found[name] = member
    return found


# -- what other programs look for ------------------------------------------------------------------

_RAYS_NAMES = {
    "traceback_str": "traceback_text",
    "proctitle": "function_name",
    "object_ref_hex": "object_id",
    "owner_address": "node_id",
}
_MESSAGES = ("error_msg", "error_message", "base_error_msg")


def by_rays_name(error: BaseException, name: str) -> Any:
    """Return a field of an error of ours under the name that Ray's error has for it."""
    if name in _MESSAGES:
        return str(error.args[0]) if error.args else ""
    known = _RAYS_NAMES.get(name)
    if known is None or known not in vars(error):
        raise AttributeError(f"{type(error).__name__} has no {name!r}", name=name, obj=error)
    return vars(error)[known]


# -- exceptions of two classes ---------------------------------------------------------------------


class _Unannounced:
    """Comes first in a mixed class, so that no __init_subclass__ of a user's hears of it."""

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        """Neither refuse nor register."""


def mix(report: BaseException, cause: BaseException) -> Any:
    """Make an exception that is of the report's class and of the cause's, with the fields of both.

    Where both have a field of one name it is the cause's. The report itself is in ``task_error``.

    Where the cause's class allows no subclass it is of the nearest ancestor that does. Raises
    TypeError where none does.
    """
    report_class: Any = type(report)
    base: Any = type(cause)
    while True:
        try:
            mixed = blank(_mixed_class(report_class, base), new_arguments(cause))
            break
        except TypeError:
            base = base.__base__  # Some that are compiled are made by themselves alone.
            if base is BaseException:
                raise
    vars(mixed).update(vars(report))
    fill(mixed, fields_of(cause))
    vars(mixed)["task_error"] = report
    return mixed


@functools.lru_cache(maxsize=256)
def _mixed_class(report_class: Any, cause_class: Any) -> type[Any]:
    """Make the class "TaskError(X)".

    The cache keeps the class equal from one error to the next (`type(a) is type(b)`) and bounds
    how many such classes live.
    """

    def read_from_cause(self: Any, name: str) -> Any:
        # The classes of some exceptions have a __getattr__ that takes a lost field for granted.
        try:
            return getattr(vars(self)["task_error"].cause, name)
        except KeyError:
            raise AttributeError(f"{cause_class.__name__} has no {name!r} here") from None
        except AttributeError:
            return by_rays_name(self, name)

    body = {
        "__module__": report_class.__module__,
        "__doc__": cause_class.__doc__,
        "__reduce__": lambda self: (report_class.as_instanceof_cause, (self.task_error,)),
        "__getattr__": read_from_cause,
        "__str__": lambda self: str(self.task_error),
    }
    name = f"{report_class.__name__}({cause_class.__name__})"
    return type(name, (_Unannounced, report_class, cause_class), body)


def one_line(error: BaseException) -> str:
    """Name the type and the first line of the message, even if the error cannot be printed."""
    try:
        lines = str(error).splitlines()
    except Exception as broken:
        lines = [f"<its __str__ raised {type(broken).__name__}>"]
    return f"{type(error).__name__}: {lines[0]}" if lines else type(error).__name__


def user_traceback(error: BaseException) -> str:
    """Format the traceback of `error` and of its causes without the frames inside zray.

    A traceback that lies wholly inside zray (arguments that fit no signature) is kept as it is.
    """
    links = _links_of(error)
    if links is None:
        try:
            return _all_told_by_python(error)
        except Exception:
            # Python asks for fields, and a __getattr__ may take each for granted.
            links = [("", error)]
    parts = [part for how, link in reversed(links) for part in (how, _way_to(link), _end(link))]
    return "".join(parts).rstrip()


def _all_told_by_python(error: BaseException) -> str:
    import traceback

    formatted = traceback.TracebackException.from_exception(error, compact=True)
    chain: list[traceback.TracebackException | None] = [formatted]
    while chain:
        each = chain.pop()
        if each is not None:
            _leave_out_ours(each.stack)
            chain += [each.__cause__, each.__context__, *(each.exceptions or ())]
    return "".join(formatted.format()).rstrip()


_CAUSE = "\nThe above exception was the direct cause of the following exception:\n\n"
_CONTEXT = "\nDuring handling of the above exception, another exception occurred:\n\n"
_LINKS_MAX = 16


def _links_of(error: BaseException) -> list[tuple[str, BaseException]] | None:
    """Return an exception and those it came from, each with how it came from the next one.

    None: Python has to find out what to print of them.
    """
    links: list[tuple[str, BaseException]] = []
    link: BaseException | None = error
    while link is not None:
        if len(links) == _LINKS_MAX or isinstance(link, BaseExceptionGroup):
            return None
        origin, how = link.__cause__, _CAUSE
        if origin is None and not link.__suppress_context__:
            origin, how = link.__context__, _CONTEXT
        links.append(("" if origin is None else how, link))
        link = origin
    return links


def _way_to(error: BaseException) -> str:
    """Return the lines of a traceback that lead to where an exception was raised."""
    codes: list[CodeType] = []
    place: list[int] = []
    step = error.__traceback__
    while step is not None:
        codes.append(step.tb_frame.f_code)
        place += (id(codes[-1]), step.tb_lasti)
        step = step.tb_next
    key = tuple(place)
    known = _ways.get(key)
    if known is None:
        import traceback

        # Of an exception that has no code of its own: the way is the same.
        stack = traceback.TracebackException(Exception, Exception(), error.__traceback__).stack
        _leave_out_ours(stack)
        lines = ["Traceback (most recent call last):\n", *stack.format()] if stack else []
        known = "".join(lines), codes
        if len(codes) <= _WAY_LEN_MAX:
            if len(_ways) >= _WAYS_MAX:
                _ways.clear()
            _ways[key] = known
    return known[0]


_SAY_MORE = (SyntaxError, ImportError, NameError, AttributeError)
"""Python shows a place in a text, or looks at the frames for a name that was meant."""


def _end(error: BaseException) -> str:
    """Return the lines of a traceback that tell of the exception itself."""
    cls = type(error)
    if isinstance(error, _SAY_MORE) or vars(error).get("__notes__") is not None:
        try:
            told = _told_by_python(error)
        except Exception:
            told = ""  # As above: what it is and says is told all the same.
        if told:
            return told
    try:
        text = str(error)
    except Exception:
        text = "<exception str() failed>"
    name = cls.__qualname__
    if cls.__module__ not in ("__main__", "builtins"):
        name = f"{cls.__module__}.{name}"
    return f"{name}: {text}\n" if text else f"{name}\n"


def _told_by_python(error: BaseException) -> str:
    import traceback

    way = error.__traceback__
    last = traceback.TracebackException(type(error), error, way, limit=0, compact=True)
    return "".join(last.format_exception_only())


_WAYS_MAX = 64
_WAY_LEN_MAX = 32
_ways: dict[tuple[int, ...], tuple[str, list[CodeType]]] = {}
"""The lines of tracebacks, by the instructions that they lead through: to find and mark these in
their source takes ten times as long as all else. The code is kept, so that no other has its id."""


def _leave_out_ours(stack: traceback.StackSummary) -> None:
    users = [frame for frame in stack if not frame.filename.startswith(_PACKAGE)]
    if users:
        stack[:] = users
