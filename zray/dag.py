"""Graphs of calls that are written down first and run later: ``f.bind(...)`` and ``execute()``.

What    Nodes for tasks, actors and their calls, for what execute() is given, and for several ends.
        Each execute() runs every node once, and makes the graph's actors anew.
Never   compiles a graph: each run submits what the same calls of .remote() would, also of one that
        a program has compiled.
"""

from __future__ import annotations

import operator
import warnings
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, NoReturn

from zray import _import_hooks, errors

_Run = dict[int, Any]
"""What the nodes of one execute() came to, by their identity."""


class DAGNode(ABC):
    """One step of a graph: give it to bind() as an argument, or execute() it."""

    def __init__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> None:
        self._args = args
        self._kwargs = kwargs or {}

    def execute(self, *args: Any, **kwargs: Any) -> Any:
        """Run the graph that ends here; returns what .remote() of its last step returns.

        Args:
            args: what the graph's InputNode stands for.
            kwargs: the same by name.
        """
        return _result(self, {_INPUT: (args, kwargs)})

    def experimental_compile(self, **_options: Any) -> CompiledDAG:
        """Return the graph as Ray's programs run a compiled one; warn that it is none."""
        warnings.warn(
            "zray compiles no graphs: each execute() costs what the graph's calls cost",
            stacklevel=2,
        )
        return CompiledDAG(self)

    @abstractmethod
    def _run(self, run: _Run) -> Any:
        """Do this step once in a run; returns what it comes to."""

    def _call(self, remote: Callable[..., Any], run: _Run) -> Any:
        args = [_filled(each, run) for each in self._args]
        return remote(*args, **{name: _filled(each, run) for name, each in self._kwargs.items()})


class CompiledDAG:
    """A graph that runs as often as it is told to: what experimental_compile() returns."""

    def __init__(self, node: DAGNode) -> None:
        self._node = node

    def execute(self, *args: Any, **kwargs: Any) -> Any:
        """Run the graph; returns what DAGNode.execute() does."""
        return self._node.execute(*args, **kwargs)

    async def execute_async(self, *args: Any, **kwargs: Any) -> Any:
        """Do the same in a coroutine: the refs that it returns can be awaited."""
        return self._node.execute(*args, **kwargs)

    def teardown(self) -> None:
        """Let go of nothing: actors end as all do, and a graph holds no other resources."""

    def visualize(self, *_args: Any, **_options: Any) -> NoReturn:
        """Refuse to draw it."""
        raise errors.OptionError(
            "zray draws no graph before it runs: `zray-node lineage` draws how a result came to be",
            option="visualize",
        )


_INPUT = 0
"""In a run: what execute() was given. No object has this identity."""


def _result(node: DAGNode, run: _Run) -> Any:
    if id(node) not in run:
        run[id(node)] = node._run(run)
    return run[id(node)]


def _filled(value: Any, run: _Run) -> Any:
    """Return an argument with results in place of nodes, also within lists, tuples and dicts."""
    if isinstance(value, DAGNode):
        return _result(value, run)
    if type(value) in (list, tuple):
        return type(value)(_filled(each, run) for each in value)
    if type(value) is dict:
        return {key: _filled(each, run) for key, each in value.items()}
    return value


class FunctionNode(DAGNode):
    """A task. Made by f.bind()."""

    def __init__(self, remote: Callable[..., Any], args: Any, kwargs: Any) -> None:
        super().__init__(args, kwargs)
        self._remote = remote

    def _run(self, run: _Run) -> Any:
        return self._call(self._remote, run)


class ClassMethodNode(FunctionNode):
    """A call of an actor. Those of one actor of the graph run in the order they were written in."""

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
        for each in reversed(earlier):
            _result(each, run)
        return super()._run(run)


class ClassNode(FunctionNode):
    """An actor. Made by Class.bind(); its methods have bind() too."""

    def __init__(self, remote: Callable[..., Any], args: Any, kwargs: Any) -> None:
        super().__init__(remote, args, kwargs)
        self._last: ClassMethodNode | None = None

    def __getattr__(self, name: str) -> _UnboundMethod:
        if name.startswith("_"):
            raise AttributeError(name)
        return _UnboundMethod(self, name)


class _UnboundMethod:
    """A method of an actor that is not there yet."""

    def __init__(self, actor: ClassNode, name: str) -> None:
        self._actor = actor
        self._name = name
        self._options: dict[str, Any] = {}

    def options(self, **options: Any) -> _UnboundMethod:
        made = _UnboundMethod(self._actor, self._name)
        made._options = {**self._options, **options}
        return made

    def bind(self, /, *args: Any, **kwargs: Any) -> ClassMethodNode:
        """Return a call of it."""
        name, options = self._name, self._options

        def remote(handle: Any, /, *given: Any, **named: Any) -> Any:
            method = getattr(handle, name)
            return (method.options(**options) if options else method).remote(*given, **named)

        return ClassMethodNode(remote, (self._actor, *args), kwargs, actor=self._actor)


class InputNode(DAGNode):
    """What execute() will be given: the one argument, or node[0] and node.name of several.

    Of one argument alone, node[key] and node.name are its own items and attributes.
    """

    def __enter__(self) -> InputNode:
        return self

    def __exit__(self, *_error: object) -> None:
        """Nothing ends: `with InputNode() as given:` is how Ray's programs write it."""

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
                f"execute() was given {len(args) + len(kwargs)} arguments, and the graph takes one:"
                " name those it means with node[0] or node.name"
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
        given = args if isinstance(self._key, int) else kwargs
        try:
            return given[self._key]
        except (IndexError, KeyError):
            raise TypeError(f"execute() was not given the argument {self._key!r}") from None


class MultiOutputNode(DAGNode):
    """Several ends of one graph: execute() returns a list of what they come to."""

    def __init__(self, nodes: list[DAGNode] | tuple[DAGNode, ...]) -> None:
        super().__init__(tuple(nodes))

    def _run(self, run: _Run) -> Any:
        return [_result(each, run) for each in self._args]


_import_hooks.as_package(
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
