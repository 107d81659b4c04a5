"""The remote and method decorators."""

import inspect
from collections.abc import Callable
from typing import Any

from zray import errors
from zray.actor import METHOD_OPTIONS, Actor, ActorClass, actor_class
from zray.options.table import ActorOptions, MethodOptions, TaskOptions
from zray.remote_function import RemoteFunction
from zray.serialization.annotations import signature_of


def method(*args: Any, **options: Any) -> Any:
    """Set the default options of an actor method, as in ``@zray.method(num_returns=2)``.

    Without options, ``@zray.method`` only tells type checkers that the method has ``.remote()``.
    """
    if len(args) == 1 and callable(args[0]) and not options:
        return args[0]
    if args:
        raise errors.OptionError("@zray.method takes keyword options only", option="method")
    parsed = MethodOptions.parse(options)
    parsed.refuse(
        ("after", "every", "request_id"), "is an option of one call: use handle.method.options(...)"
    )

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        if parsed.batch_size is not None:
            _check_batched(function)
        if parsed.may_block is False and _is_generator(function):
            raise errors.OptionError(
                f"{function.__qualname__} has may_block=False, but a generator may wait",
                option="may_block",
            )
        setattr(function, METHOD_OPTIONS, parsed)
        return function

    return decorate


def _is_generator(function: Callable[..., Any]) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _check_batched(function: Callable[..., Any]) -> None:
    parameters = [*signature_of(function).parameters.values()]
    if _is_generator(function):
        problem = "must return a list, and not yield"
    elif any(each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD) for each in parameters):
        problem = "gets a list for each parameter, so it can't have *args or **kwargs"
    elif all(each.name in ("self", "cls") for each in parameters):
        problem = "gets a list for each parameter, so it needs one"
    else:
        return
    raise errors.OptionError(
        f"{function.__qualname__} has batch_size: it {problem}", option="batch_size"
    )


def remote(*args: Any, **options: Any) -> Any:
    """Turn a function into a remote function, or a class into an actor class.

    Use it as ``@zray.remote``, or with options as ``@zray.remote(num_cpus=2)``. The options are
    listed in docs/reference/options.md.

    Raises:
        OptionError: an option is unknown, invalid, or not supported by this release.
    """
    if len(args) == 1 and not options and callable(args[0]):
        return _decorate(args[0], {})
    if args:
        raise TypeError("use @zray.remote or @zray.remote(option=value)")

    def decorate(target: Any) -> Any:
        return _decorate(target, options)

    return decorate


def _decorate(target: Any, options: dict[str, Any]) -> Any:
    if inspect.isclass(target):
        if issubclass(target, Actor):
            # Return the class itself, so that it remains usable in annotations and as a base class.
            actor_class(target, ActorOptions.parse(options))
            return target
        return ActorClass(target, ActorOptions.parse(options))
    if isinstance(target, (RemoteFunction, ActorClass)):
        raise TypeError(f"{target!r} is remote already: use .options(...)")
    if inspect.iscoroutinefunction(target):
        raise TypeError(
            f"{target.__qualname__} is async: tasks are plain functions; use an actor"
            " with async methods, or asyncio.run() inside a plain function"
        )
    return RemoteFunction(target, TaskOptions.parse(options))
