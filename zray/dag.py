"""Lazy task graphs: ``bind()`` builds a graph and ``execute()`` runs it.

Each execute() runs every node once and creates new actors. Graphs are never compiled: execution
submits the same ``.remote()`` calls that the program could have made itself.
"""

import operator
import warnings
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, NoReturn

from zray import errors
from zray.alias import import_hooks
from zray.serialization.containers import MAPPINGS

_Run = dict[int, Any]
"""The results of one execute(), by the id() of each node."""


class DAGNode(ABC):
    """A node of a task graph. Pass it as an argument to bind(), or call execute() on it."""

    def __init__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> None:
        self._args = args
        self._kwargs = kwargs or {}

    def execute(self, *args: Any, **kwargs: Any) -> Any:
        """Run the graph that ends at this node, and return the result of its ``.remote()`` call.

        The arguments become the value of the graph's InputNode.
        """
        return _result(self, {_INPUT: (args, kwargs)})

    def experimental_compile(self, **_options: Any) -> CompiledDAG:
        """Return a stand-in for Ray's compiled graph, and warn that it is no faster."""
        warnings.warn(
            "zray compiles no graphs: each execute() costs what the graph's calls cost",
            stacklevel=2,
        )
        return CompiledDAG(self)

    @abstractmethod
    def _run(self, run: _Run) -> Any:
        """Submit this node and return its result."""

    def _call(self, remote: Callable[..., Any], run: _Run) -> Any:
        args = [_resolve(arg, run) for arg in self._args]
        return remote(*args, **{name: _resolve(arg, run) for name, arg in self._kwargs.items()})


class CompiledDAG:
    """The result of experimental_compile(). It runs the graph without compiling it."""

    def __init__(self, node: DAGNode) -> None:
        self._node = node

    def execute(self, *args: Any, **kwargs: Any) -> Any:
        """Run the graph, like DAGNode.execute()."""
        return self._node.execute(*args, **kwargs)

    async def execute_async(self, *args: Any, **kwargs: Any) -> Any:
        """Run the graph from a coroutine. The returned refs can be awaited."""
        return self._node.execute(*args, **kwargs)

    def teardown(self) -> None:
        """Do nothing. The graph holds no resources, and its actors exit with their last handle."""

    def visualize(self, *_args: Any, **_options: Any) -> NoReturn:
        """Raise OptionError: zray cannot draw a graph before it runs."""
        raise errors.OptionError(
            "zray cannot draw a graph before it runs: use `zray-node lineage` to draw a"
            " result's lineage",
            option="visualize",
        )


_INPUT = 0
"""The key of execute()'s arguments in a run. No object has this id()."""


def _result(node: DAGNode, run: _Run) -> Any:
    if id(node) not in run:
        run[id(node)] = node._run(run)
    return run[id(node)]


def _resolve(value: Any, run: _Run) -> Any:
    """Replace the nodes in an argument with their results, also inside lists, tuples and dicts."""
    if isinstance(value, DAGNode):
        return _result(value, run)
    if type(value) in (list, tuple):
        return type(value)(_resolve(item, run) for item in value)
    if type(value) in MAPPINGS:
        return type(value)({key: _resolve(item, run) for key, item in value.items()})
    return value


class FunctionNode(DAGNode):
    """A task in a graph, created by ``f.bind()``."""

    def __init__(self, remote: Callable[..., Any], args: Any, kwargs: Any) -> None:
        super().__init__(args, kwargs)
        self._remote = remote

    def _run(self, run: _Run) -> Any:
        return self._call(self._remote, run)


class ClassMethodNode(FunctionNode):
    """An actor call in a graph. The calls of one ClassNode run in the order they were bound."""

    def __init__(
        self, remote: Callable[..., Any], args: Any, kwargs: Any, *, actor: ClassNode | None = None
    ) -> None:
        super().__init__(remote, args, kwargs)
        self._before = None if actor is None else actor._last
        if actor is not None:
            actor._last = self

    def _run(self, run: _Run) -> Any:
        earlier = []
        before = self._before
        while before is not None and id(before) not in run:
            earlier.append(before)
            before = before._before
        for node in reversed(earlier):
            _result(node, run)
        return super()._run(run)


class ClassNode(FunctionNode):
    """An actor in a graph, created by ``Class.bind()``. Its methods also have bind()."""

    def __init__(self, remote: Callable[..., Any], args: Any, kwargs: Any) -> None:
        super().__init__(remote, args, kwargs)
        self._last: ClassMethodNode | None = None

    def __getattr__(self, name: str) -> _UnboundMethod:
        if name.startswith("_"):
            raise AttributeError(name)
        return _UnboundMethod(self, name)


class _UnboundMethod:
    """A method of an actor that has not been created yet."""

    def __init__(self, actor: ClassNode, name: str) -> None:
        self._actor = actor
        self._name = name
        self._options: dict[str, Any] = {}

    def options(self, **options: Any) -> _UnboundMethod:
        method = _UnboundMethod(self._actor, self._name)
        method._options = {**self._options, **options}
        return method

    def bind(self, /, *args: Any, **kwargs: Any) -> ClassMethodNode:
        name, options = self._name, self._options

        def remote(handle: Any, /, *call_args: Any, **call_kwargs: Any) -> Any:
            method = getattr(handle, name)
            return (method.options(**options) if options else method).remote(
                *call_args, **call_kwargs
            )

        return ClassMethodNode(remote, (self._actor, *args), kwargs, actor=self._actor)


class InputNode(DAGNode):
    """A placeholder for the arguments of execute().

    If execute() gets one argument, the node stands for it, and ``node[key]`` and ``node.name``
    select its items and attributes. If it gets several, ``node[0]`` and ``node.name`` select
    positional and keyword arguments.
    """

    def __enter__(self) -> InputNode:
        return self

    def __exit__(self, *_error: object) -> None:
        """Do nothing. Ray programs write ``with InputNode() as inp:``."""

    def __getitem__(self, key: int | str) -> DAGNode:
        return _InputPart(key, operator.itemgetter(key))

    def __getattr__(self, name: str) -> DAGNode:
        if name.startswith("_"):
            raise AttributeError(name)
        return _InputPart(name, operator.attrgetter(name))

    def _run(self, run: _Run) -> Any:
        args, kwargs = run[_INPUT]
        if len(args) != 1 or kwargs:
            raise TypeError(
                f"execute() was given {len(args) + len(kwargs)} arguments, and the graph"
                " takes one: select arguments with node[0] or node.name"
            )
        return args[0]


class _InputPart(DAGNode):
    def __init__(self, key: int | str, part: Callable[[Any], Any]) -> None:
        super().__init__()
        self._key = key
        self._part = part

    def _run(self, run: _Run) -> Any:
        args, kwargs = run[_INPUT]
        if len(args) == 1 and not kwargs:
            return self._part(args[0])
        arguments = args if isinstance(self._key, int) else kwargs
        try:
            return arguments[self._key]
        except IndexError, KeyError:
            raise TypeError(f"execute() was not given the argument {self._key!r}") from None


class MultiOutputNode(DAGNode):
    """A node that combines several outputs: execute() returns a list of their results."""

    def __init__(self, nodes: list[DAGNode] | tuple[DAGNode, ...]) -> None:
        super().__init__(tuple(nodes))

    def _run(self, run: _Run) -> Any:
        return [_result(node, run) for node in self._args]


import_hooks.as_package(
    __name__, "class_node", "dag_node", "function_node", "input_node", "output_node"
)

__all__ = [
    "ClassMethodNode",
    "ClassNode",
    "CompiledDAG",
    "DAGNode",
    "FunctionNode",
    "InputNode",
    "MultiOutputNode",
]
