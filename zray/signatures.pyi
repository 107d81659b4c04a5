"""The API as type checkers see it: remote functions, actor classes, handles, get and put.

zray/__init__.py imports these stubs under TYPE_CHECKING, in place of the real functions. The
programs in tests/typing/programs/ show which calls are accepted and which are errors.

`.remote` takes the parameters of the function, and returns an ObjectRef of its return type. Each
of the first six positional arguments may also be an ObjectRef of the parameter's type. A ref that
is passed by keyword is a type error, so pass refs by position.

Python's type system cannot map over the methods of a class. An actor handle is therefore typed as
an instance of the class, and `@method` declares that a method has `.remote`. A method without
`@method` works at run time, but the checker reports an error at the call, which names the method to
decorate. Annotate a handle as Any to turn these checks off.

mypy ignores the return type of a class decorator, and pyright no longer accepts a decorated class
as a type. A subclass of Actor avoids both problems, with or without the decorator. For any other
class, mypy understands `zray.remote(Class)`, and pyright understands the decorator too.
"""

# Overloads overlap on purpose: a class matches before a function, and 1 before any other int.
# mypy: disable-error-code="overload-overlap"
# pyright: reportOverlappingOverload=false

import os
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from typing import (
    Any,
    Concatenate,
    Literal,
    Protocol,
    TypedDict,
    Unpack,
    overload,
)

from zray import keyed_actors
from zray.options.restart_policy import RestartPolicy
from zray.refs import ObjectRef, ObjectRefGenerator
from zray.serialization.routing_keys import Key
from zray.supervision import ActorEnd
from zray.util.scheduling_strategies import (
    HasGroupId,
    NodeAffinitySchedulingStrategy,
    NodeLabelSchedulingStrategy,
    PlacementGroupSchedulingStrategy,
)

OneReturn = Literal[1, "streaming"] | None
Retried = bool | Sequence[type[BaseException]]

# ---------------------------------------------------------------------------------------- options

class PlacedKeywords(TypedDict, total=False):
    """The options that tasks and actors share. zray/options/table.py lists all options."""

    num_cpus: float | None
    num_gpus: float | None
    memory: float | None
    resources: Mapping[str, float] | None
    scheduling_strategy: (
        Literal["DEFAULT", "SPREAD"]
        | NodeAffinitySchedulingStrategy
        | NodeLabelSchedulingStrategy
        | PlacementGroupSchedulingStrategy
        | None
    )
    placement_group: HasGroupId | Literal["default"] | None
    placement_group_bundle_index: int | None
    placement_group_capture_child_tasks: bool | None
    label_selector: Mapping[str, str] | None
    runtime_env: Mapping[str, Any] | None
    name: str | None
    writable: bool | None

class TaskKeywords(PlacedKeywords, total=False):
    """The options of tasks, except num_returns, which changes the return type of `.remote`."""

    max_retries: int | None
    retry_exceptions: Retried | None
    max_calls: int | None
    speculate: bool | None
    any_attempt: bool | None
    timeout: float | None
    _generator_backpressure_num_objects: int | None

class ActorKeywords(PlacedKeywords, total=False):
    """The options of actors."""

    namespace: str | None
    get_if_exists: bool | None
    lifetime: Literal["detached", "non_detached"] | None
    recovery: Literal["none", "restart", "replay", "state"] | None
    checkpoint_every: int | None
    survives: Literal["process", "node"] | None
    durable: str | os.PathLike[str] | bool | None
    max_restarts: int | None
    restart_policy: RestartPolicy | None
    max_task_retries: int | None
    max_concurrency: int | None
    concurrency_groups: Mapping[str, int] | None
    max_pending_calls: int | None
    isolation: Literal["process", "shared"] | None

class RemoteKeywords(TaskKeywords, ActorKeywords, total=False):
    """The options of `remote(...)`, which may be applied to a function or to a class."""

class _SharedMethodKeywords(TypedDict, total=False):
    """The options that a method and a single call share, except num_returns."""

    name: str | None
    retry_exceptions: Retried | None
    max_task_retries: int | None
    concurrency_group: str | None
    timeout: float | None
    any_attempt: bool | None
    _generator_backpressure_num_objects: int | None

class DeclaredKeywords(_SharedMethodKeywords, total=False):
    """The options of `@method(...)`, except batch_size, which changes the type of `.remote`."""

    batch_wait: float | None
    stall_timeout: float | None
    may_block: bool | None
    read_only: bool | None
    deduplicate: bool | None

class CallKeywords(_SharedMethodKeywords, total=False):
    """The options of `handle.method.options(...)`."""

    after: float | None
    every: float | None
    request_id: str | None

class MethodKeywords(DeclaredKeywords, CallKeywords, total=False):
    """All options of actor methods, except num_returns."""

    batch_size: int | None

# -------------------------------------------------------------------------------- remote callables

class Submit[CallableT: Callable[..., Any]]:
    """The type of `.remote`, which has the parameters and the return type of a callable.

    For a function from int to str, that callable is Callable[[int], ObjectRef[str]]. For an actor
    class it is the class.
    """

    # `self` is matched against a Callable, because mypy does not solve A in Concatenate[A, P] from
    # a class that is generic in P itself.
    @overload
    def __call__[**P, V](
        self: Submit[Callable[P, V]],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> V: ...
    @overload
    def __call__[A, **P, V](
        self: Submit[Callable[Concatenate[A, P], V]],
        a: A | ObjectRef[A],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> V: ...
    @overload
    def __call__[A, B, **P, V](
        self: Submit[Callable[Concatenate[A, B, P], V]],
        a: A | ObjectRef[A],
        b: B | ObjectRef[B],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> V: ...
    @overload
    def __call__[A, B, C, **P, V](
        self: Submit[Callable[Concatenate[A, B, C, P], V]],
        a: A | ObjectRef[A],
        b: B | ObjectRef[B],
        c: C | ObjectRef[C],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> V: ...
    @overload
    def __call__[A, B, C, D, **P, V](
        self: Submit[Callable[Concatenate[A, B, C, D, P], V]],
        a: A | ObjectRef[A],
        b: B | ObjectRef[B],
        c: C | ObjectRef[C],
        d: D | ObjectRef[D],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> V: ...
    @overload
    def __call__[A, B, C, D, E, **P, V](
        self: Submit[Callable[Concatenate[A, B, C, D, E, P], V]],
        a: A | ObjectRef[A],
        b: B | ObjectRef[B],
        c: C | ObjectRef[C],
        d: D | ObjectRef[D],
        e: E | ObjectRef[E],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> V: ...
    @overload
    def __call__[A, B, C, D, E, F, **P, V](
        self: Submit[Callable[Concatenate[A, B, C, D, E, F, P], V]],
        a: A | ObjectRef[A],
        b: B | ObjectRef[B],
        c: C | ObjectRef[C],
        d: D | ObjectRef[D],
        e: E | ObjectRef[E],
        f: F | ObjectRef[F],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> V: ...
    # A fan-in: `total.remote(*refs)`. A function that accepts eight arguments of one type counts
    # as variadic, because mypy would match a one-argument function to a Protocol of `*args` too.
    @overload
    def __call__[A, **P, V](
        self: Submit[Callable[Concatenate[A, A, A, A, A, A, A, A, P], V]], *args: A | ObjectRef[A]
    ) -> V: ...

class SubmitEach[CallableT: Callable[..., Any]]:
    """The type of `.map`, which makes one call per item of one or more iterables."""

    @overload
    def __call__[A, V](self: SubmitEach[Callable[[A], V]], items: Iterable[A]) -> Sequence[V]: ...
    @overload
    def __call__[A, B, V](
        self: SubmitEach[Callable[[A, B], V]], items: Iterable[A], more: Iterable[B], /
    ) -> Sequence[V]: ...
    @overload
    def __call__[V](
        self: SubmitEach[Callable[..., V]],
        items: Iterable[Any],
        second: Iterable[Any],
        third: Iterable[Any],
        /,
        *others: Iterable[Any],
    ) -> Sequence[V]: ...

class SubmitItem[CallableT: Callable[..., Any]]:
    """The type of a batched method's `.remote`, which takes one item of each list.

    No type maps over parameters, so only the first three positional arguments are checked.
    """

    @overload
    def __call__[V](self: SubmitItem[Callable[..., V]], **kwargs: Any) -> V: ...
    @overload
    def __call__[A, **P, V](
        self: SubmitItem[Callable[Concatenate[list[A], P], V]],
        a: A | ObjectRef[A],
        /,
        **kwargs: Any,
    ) -> V: ...
    @overload
    def __call__[A, B, **P, V](
        self: SubmitItem[Callable[Concatenate[list[A], list[B], P], V]],
        a: A | ObjectRef[A],
        b: B | ObjectRef[B],
        /,
        **kwargs: Any,
    ) -> V: ...
    @overload
    def __call__[A, B, C, **P, V](
        self: SubmitItem[Callable[Concatenate[list[A], list[B], list[C], P], V]],
        a: A | ObjectRef[A],
        b: B | ObjectRef[B],
        c: C | ObjectRef[C],
        /,
        *args: Any,
        **kwargs: Any,
    ) -> V: ...

class RemoteFunction[**P, V]:
    """A function decorated with `@remote`. P is its parameters, and `.remote` returns V."""

    @property
    def remote(self) -> Submit[Callable[P, V]]: ...
    @overload
    def options(
        self, *, num_returns: OneReturn = None, **options: Unpack[TaskKeywords]
    ) -> RemoteFunction[P, V]: ...
    @overload
    def options(
        self, *, num_returns: int, **options: Unpack[TaskKeywords]
    ) -> RemoteFunction[P, list[ObjectRef[Any]]]: ...
    @property
    def map(self) -> SubmitEach[Callable[P, V]]: ...

class ActorMethod[**P, R, V]:
    """A method decorated with `@method`. A direct call returns R, and `.remote` returns V."""

    @property
    def remote(self) -> Submit[Callable[P, V]]: ...
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def options(
        self, *, num_returns: OneReturn = None, **options: Unpack[CallKeywords]
    ) -> ActorMethod[P, R, V]: ...
    @overload
    def options(
        self, *, num_returns: int, **options: Unpack[CallKeywords]
    ) -> ActorMethod[P, R, list[ObjectRef[Any]]]: ...

class BatchedMethod[**P, R, V]:
    """A method with batch_size. A direct call takes lists, and `.remote` takes their items."""

    @property
    def remote(self) -> SubmitItem[Callable[P, V]]: ...
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def options(
        self, *, num_returns: OneReturn = None, **options: Unpack[CallKeywords]
    ) -> BatchedMethod[P, R, V]: ...
    @overload
    def options(
        self, *, num_returns: int, **options: Unpack[CallKeywords]
    ) -> BatchedMethod[P, R, list[ObjectRef[Any]]]: ...

class ActorClass[CallableT: Callable[..., Any]]:
    """A class decorated with `@remote`. Its `.remote` returns a handle, typed as an instance."""

    @property
    def remote(self) -> Submit[CallableT]: ...
    def options(self, **options: Unpack[ActorKeywords]) -> ActorClass[CallableT]: ...
    # No type can express the constants, static methods and class methods of the wrapped class.
    def __getattr__(self, name: str) -> Any: ...

class Actor:
    """A base class for actors that all type checkers understand."""

    # Only a handle has these three.
    __ray_ready__: ActorMethod[[], bool, ObjectRef[bool]]
    __ray_terminate__: ActorMethod[[], None, ObjectRef[None]]
    __ray_call__: ActorMethod[..., Any, ObjectRef[Any]]

    # These overloads repeat Submit's, because mypy would lose the parameters in a descriptor.
    @overload
    @classmethod
    def remote[**P, T](
        cls: Callable[P, T],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    @classmethod
    def remote[A, **P, T](
        cls: Callable[Concatenate[A, P], T],
        a: A | ObjectRef[A],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    @classmethod
    def remote[A, B, **P, T](
        cls: Callable[Concatenate[A, B, P], T],
        a: A | ObjectRef[A],
        b: B | ObjectRef[B],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    @classmethod
    def remote[A, B, C, **P, T](
        cls: Callable[Concatenate[A, B, C, P], T],
        a: A | ObjectRef[A],
        b: B | ObjectRef[B],
        c: C | ObjectRef[C],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    @classmethod
    def remote[A, B, C, D, **P, T](
        cls: Callable[Concatenate[A, B, C, D, P], T],
        a: A | ObjectRef[A],
        b: B | ObjectRef[B],
        c: C | ObjectRef[C],
        d: D | ObjectRef[D],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    @classmethod
    def remote[A, B, C, D, E, **P, T](
        cls: Callable[Concatenate[A, B, C, D, E, P], T],
        a: A | ObjectRef[A],
        b: B | ObjectRef[B],
        c: C | ObjectRef[C],
        d: D | ObjectRef[D],
        e: E | ObjectRef[E],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    @classmethod
    def remote[A, B, C, D, E, F, **P, T](
        cls: Callable[Concatenate[A, B, C, D, E, F, P], T],
        a: A | ObjectRef[A],
        b: B | ObjectRef[B],
        c: C | ObjectRef[C],
        d: D | ObjectRef[D],
        e: E | ObjectRef[E],
        f: F | ObjectRef[F],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @classmethod
    def options[ClassT: type](
        cls: ClassT, **options: Unpack[ActorKeywords]
    ) -> ActorClass[ClassT]: ...

class KeyedActors[HandleT = Any](keyed_actors.KeyedActors):
    """The handle of a key is an instance if the class derives from Actor, and otherwise Any."""

    @overload
    def __init__[InstanceT: Actor](
        self: KeyedActors[InstanceT],  # pyright: ignore[reportInvalidTypeVarUse]
        cls: type[InstanceT],
        *,
        name: str,
        shards: int = 8,
        durable: str | os.PathLike[str] | bool | None = None,
        interleave: bool | None = None,
        request_ttl: float | None = None,
        **options: Any,
    ) -> None: ...
    @overload
    def __init__(
        self: KeyedActors[Any],
        cls: object,
        *,
        name: str,
        shards: int = 8,
        durable: str | os.PathLike[str] | bool | None = None,
        interleave: bool | None = None,
        request_ttl: float | None = None,
        **options: Any,
    ) -> None: ...
    def __getitem__(self, key: Key) -> HandleT: ...

# ------------------------------------------------------------------------------------- decorators

class RemoteDecorator(Protocol):
    """The decorator that `remote(...)` returns."""

    @overload
    def __call__[ActorT: type[Actor]](self, target: ActorT, /) -> ActorT: ...
    @overload
    def __call__[ClassT: type](self, target: ClassT, /) -> ActorClass[ClassT]: ...
    @overload
    def __call__[**P, R](
        self, target: Callable[P, Iterator[R]], /
    ) -> RemoteFunction[P, ObjectRefGenerator[R]]: ...
    @overload
    def __call__[**P, R](self, target: Callable[P, R], /) -> RemoteFunction[P, ObjectRef[R]]: ...

class SeveralReturnsDecorator(Protocol):
    """The decorator that `remote(num_returns=n)` returns. Its tasks return a list of refs."""

    def __call__[**P](
        self, target: Callable[P, Any], /
    ) -> RemoteFunction[P, list[ObjectRef[Any]]]: ...

class MethodDecorator(Protocol):
    """The decorator that `method(...)` returns."""

    @overload
    def __call__[**P, R](
        self, function: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]], /
    ) -> ActorMethod[P, Coroutine[Any, Any, R], ObjectRef[R]]: ...
    @overload
    def __call__[**P, R](
        self, function: Callable[Concatenate[Any, P], AsyncIterator[R]], /
    ) -> ActorMethod[P, AsyncIterator[R], ObjectRefGenerator[R]]: ...
    @overload
    def __call__[**P, R](
        self, function: Callable[Concatenate[Any, P], Iterator[R]], /
    ) -> ActorMethod[P, Iterator[R], ObjectRefGenerator[R]]: ...
    @overload
    def __call__[**P, R](
        self, function: Callable[Concatenate[Any, P], R], /
    ) -> ActorMethod[P, R, ObjectRef[R]]: ...

class BatchedMethodDecorator(Protocol):
    """The decorator that `method(batch_size=n)` returns."""

    @overload
    def __call__[**P, R](
        self, function: Callable[Concatenate[Any, P], Coroutine[Any, Any, Iterable[R]]], /
    ) -> BatchedMethod[P, Coroutine[Any, Any, Any], ObjectRef[R]]: ...
    @overload
    def __call__[**P, R](
        self, function: Callable[Concatenate[Any, P], Iterable[R]], /
    ) -> BatchedMethod[P, Any, ObjectRef[R]]: ...
    @overload
    def __call__[**P, R](
        self, function: Callable[Concatenate[Any, P], R], /
    ) -> BatchedMethod[P, R, ObjectRef[Any]]: ...

class SeveralReturnsBatchedMethodDecorator(Protocol):
    """The decorator that `method(batch_size=n, num_returns=m)` returns."""

    def __call__[**P, R](
        self, function: Callable[Concatenate[Any, P], R], /
    ) -> BatchedMethod[P, R, list[ObjectRef[Any]]]: ...

class SeveralReturnsMethodDecorator(Protocol):
    """The decorator that `method(num_returns=n)` returns."""

    def __call__[**P, R](
        self, function: Callable[Concatenate[Any, P], R], /
    ) -> ActorMethod[P, R, list[ObjectRef[Any]]]: ...

@overload
def remote[ActorT: type[Actor]](target: ActorT, /) -> ActorT: ...
@overload
def remote[ClassT: type](target: ClassT, /) -> ActorClass[ClassT]: ...
@overload
def remote[**P, R](
    target: Callable[P, Iterator[R]], /
) -> RemoteFunction[P, ObjectRefGenerator[R]]: ...
@overload
def remote[**P, R](target: Callable[P, R], /) -> RemoteFunction[P, ObjectRef[R]]: ...
@overload
def remote(
    *, num_returns: OneReturn = None, **options: Unpack[RemoteKeywords]
) -> RemoteDecorator: ...
@overload
def remote(*, num_returns: int, **options: Unpack[RemoteKeywords]) -> SeveralReturnsDecorator: ...
@overload
def method[**P, R](
    function: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]], /
) -> ActorMethod[P, Coroutine[Any, Any, R], ObjectRef[R]]: ...
@overload
def method[**P, R](
    function: Callable[Concatenate[Any, P], AsyncIterator[R]], /
) -> ActorMethod[P, AsyncIterator[R], ObjectRefGenerator[R]]: ...
@overload
def method[**P, R](
    function: Callable[Concatenate[Any, P], Iterator[R]], /
) -> ActorMethod[P, Iterator[R], ObjectRefGenerator[R]]: ...
@overload
def method[**P, R](
    function: Callable[Concatenate[Any, P], R], /
) -> ActorMethod[P, R, ObjectRef[R]]: ...
@overload
def method(
    *, batch_size: None = None, num_returns: OneReturn = None, **options: Unpack[DeclaredKeywords]
) -> MethodDecorator: ...
@overload
def method(
    *, batch_size: None = None, num_returns: int, **options: Unpack[DeclaredKeywords]
) -> SeveralReturnsMethodDecorator: ...
@overload
def method(
    *, batch_size: int, num_returns: OneReturn = None, **options: Unpack[DeclaredKeywords]
) -> BatchedMethodDecorator: ...
@overload
def method(
    *, batch_size: int, num_returns: int, **options: Unpack[DeclaredKeywords]
) -> SeveralReturnsBatchedMethodDecorator: ...
@overload
def get[T](refs: ObjectRef[T], *, timeout: float | None = None, writable: bool = False) -> T: ...
@overload
def get[T](
    refs: Sequence[ObjectRef[T]], *, timeout: float | None = None, writable: bool = False
) -> list[T]: ...
def put[T](value: T) -> ObjectRef[T]: ...
def wait[T](
    refs: Sequence[T],
    *,
    num_returns: int = 1,
    timeout: float | None = None,
    fetch_local: bool = True,
) -> tuple[list[T], list[T]]: ...

# A handle is typed as an instance of its class, which is unknown for a named actor.
def kill(actor: object, *, no_restart: bool = True, delete_state: bool = False) -> None: ...
@overload
def watch(actor: object) -> ObjectRef[ActorEnd]: ...
@overload
def watch(actor: object, *, notify: object, args: Sequence[Any] = ()) -> ObjectRef[Any]: ...
def upgrade(actor: object, cls: object, *, drain_timeout: float = ...) -> None: ...
def get_actor(name: str, namespace: str | None = None) -> Any: ...
