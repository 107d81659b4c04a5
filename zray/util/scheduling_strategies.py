"""The values of the ``scheduling_strategy`` option, which control where a task or actor runs.

The option also accepts the strings "DEFAULT" and "SPREAD". A strategy does not check that its node
exists: the task or actor fails later if it does not.
"""

from collections.abc import Mapping
from typing import Any, Literal, Protocol

from zray.errors import OptionError

_NODE_ID_HEX = 16


class NodeAffinitySchedulingStrategy:
    """Run a task or actor on a specific node.

    Args:
        node_id: the node's id, from ``zray.get_runtime_context().get_node_id()`` or
            ``zray.nodes()``.
        soft: if true, use another node when this one is dead or has had no free worker for a
            quarter of a second. If false, a dead node causes TaskUnschedulableError or
            ActorUnschedulableError.
        _spill_on_unavailable: Ray's flag for the behavior that soft=True always has.
        _fail_on_unavailable: Ray's flag, which must be false.

    Raises:
        OptionError: node_id is not a valid node id.
    """

    __slots__ = ("node_id", "soft")

    def __init__(
        self,
        node_id: str | bytes,
        soft: bool,
        _spill_on_unavailable: bool = False,
        _fail_on_unavailable: bool = False,
    ) -> None:
        if _fail_on_unavailable or (_spill_on_unavailable and not soft):
            raise OptionError(
                "with soft=False, work waits for its node: remove _fail_on_unavailable and"
                " _spill_on_unavailable, or pass soft=True to use another node",
                option="scheduling_strategy",
            )
        text = node_id.hex() if isinstance(node_id, bytes) else node_id
        try:
            is_id = len(bytes.fromhex(text)) * 2 == _NODE_ID_HEX
        except TypeError, ValueError:
            is_id = False
        if not is_id:
            raise OptionError(
                f"node_id={node_id!r} is not a node id: take it from zray.nodes()",
                option="scheduling_strategy",
            )
        if not isinstance(soft, bool):
            raise OptionError("soft must be True or False", option="scheduling_strategy")
        self.node_id = text
        self.soft = soft

    @property
    def soft_affinity(self) -> bool:
        """An alias of ``soft``."""
        return self.soft

    def __repr__(self) -> str:
        return f"NodeAffinitySchedulingStrategy({self.node_id!r}, soft={self.soft})"


class _Condition:
    """A condition on a label's value, in the syntax of a label selector."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text

    def __repr__(self) -> str:
        return f"{type(self).__name__}: {self.text}"


def _values(values: tuple[Any, ...]) -> str:
    if not values or not all(isinstance(value, str) and value for value in values):
        raise OptionError(
            "In and NotIn take one label value or more, as strings", option="scheduling_strategy"
        )
    return ", ".join(values)


class In(_Condition):
    """The label has one of these values."""

    __slots__ = ()

    def __init__(self, *values: str) -> None:
        super().__init__(f"in({_values(values)})")


class NotIn(_Condition):
    """The label is missing, or has none of these values."""

    __slots__ = ()

    def __init__(self, *values: str) -> None:
        super().__init__(f"!in({_values(values)})")


class Exists(_Condition):
    """The node has the label."""

    __slots__ = ()

    def __init__(self) -> None:
        super().__init__("exists()")


class DoesNotExist(_Condition):
    """The node does not have the label."""

    __slots__ = ()

    def __init__(self) -> None:
        super().__init__("!exists()")


Conditions = Mapping[str, In | NotIn | Exists | DoesNotExist]


class NodeLabelSchedulingStrategy:
    """Run a task or actor on a node whose labels match, and wait until such a node exists.

    Args:
        hard: the required conditions, as a mapping from label to In(...), NotIn(...), Exists() or
            DoesNotExist().
        soft: the preferred conditions, in the same form. A node that also meets them is chosen
            first, unless it has been full for a quarter of a second.

    Raises:
        OptionError: a condition is invalid.
    """

    __slots__ = ("hard", "soft")

    def __init__(self, hard: Conditions | None, *, soft: Conditions | None = None) -> None:
        self.hard = _conditions("hard", {} if hard is None else hard)
        self.soft = _conditions("soft", {} if soft is None else soft)
        if not self.hard and not self.soft:
            raise OptionError(
                'hard must be a dict such as {"zone": In("a")}', option="scheduling_strategy"
            )

    @property
    def selector(self) -> dict[str, str]:
        """The hard conditions as a label selector."""
        return {key: condition.text for key, condition in self.hard.items()}

    @property
    def wishes(self) -> dict[str, str]:
        """The soft conditions as a label selector."""
        return {key: condition.text for key, condition in self.soft.items()}

    def __repr__(self) -> str:
        soft = f", soft={self.wishes}" if self.soft else ""
        return f"NodeLabelSchedulingStrategy({self.selector}{soft})"


def _conditions(name: str, conditions: Any) -> dict[str, _Condition]:
    if not isinstance(conditions, Mapping):
        raise OptionError(
            f'{name} must be a dict such as {{"zone": In("a")}}', option="scheduling_strategy"
        )
    for key, condition in conditions.items():
        if not isinstance(key, str) or not isinstance(condition, _Condition):
            raise OptionError(
                f"{key!r}: {condition!r} is not a label condition: use In, NotIn, Exists or"
                " DoesNotExist",
                option="scheduling_strategy",
            )
    return dict(conditions)


class HasGroupId(Protocol):
    """The part of PlacementGroup that a strategy needs."""

    @property
    def id(self) -> bytes: ...


def is_placement_group(value: Any) -> bool:
    return isinstance(getattr(value, "id", None), bytes)


class PlacementGroupSchedulingStrategy:
    """Run a task or actor on the resources of a placement group's bundle.

    Args:
        placement_group: the result of zray.util.placement_group(). None, "default" and an empty
            group mean no group, even if the caller runs in one.
        placement_group_bundle_index: the index of the bundle, or -1 for any with free resources.
        placement_group_capture_child_tasks: whether child tasks and actors run in the same group by
            default.

    Raises:
        OptionError: an argument is invalid.
    """

    __slots__ = (
        "placement_group",
        "placement_group_bundle_index",
        "placement_group_capture_child_tasks",
    )

    def __init__(
        self,
        placement_group: HasGroupId | Literal["default"] | None,
        placement_group_bundle_index: int = -1,
        placement_group_capture_child_tasks: bool | None = None,
    ) -> None:
        group: Any = placement_group
        if group == "default" or (is_placement_group(group) and not group.id):
            group = None
        if group is not None and not is_placement_group(group):
            raise OptionError(
                f"{placement_group!r} is not a placement group: zray.util.placement_group()"
                " makes one",
                option="scheduling_strategy",
            )
        index: Any = placement_group_bundle_index
        if type(index) is not int or index < -1:
            raise OptionError(
                "a bundle's index must be an integer, or -1 for any bundle",
                option="scheduling_strategy",
            )
        captures: Any = placement_group_capture_child_tasks
        if captures not in (None, True, False):
            raise OptionError(
                "placement_group_capture_child_tasks must be True or False",
                option="scheduling_strategy",
            )
        self.placement_group: HasGroupId | None = group
        self.placement_group_bundle_index = placement_group_bundle_index
        self.placement_group_capture_child_tasks = bool(captures)

    @property
    def group(self) -> list[Any] | None:
        """The group in its wire form: [id, bundle index, whether it captures child tasks]."""
        if self.placement_group is None:
            return None
        index, captures = (
            self.placement_group_bundle_index,
            self.placement_group_capture_child_tasks,
        )
        return [bytes(self.placement_group.id), index, captures]

    def __repr__(self) -> str:
        return (
            f"PlacementGroupSchedulingStrategy({self.placement_group!r},"
            f" {self.placement_group_bundle_index})"
        )


SchedulingStrategyT = (
    str
    | PlacementGroupSchedulingStrategy
    | NodeAffinitySchedulingStrategy
    | NodeLabelSchedulingStrategy
    | None
)
"""The type of the ``scheduling_strategy`` option."""

__all__ = [
    "DoesNotExist",
    "Exists",
    "In",
    "NodeAffinitySchedulingStrategy",
    "NodeLabelSchedulingStrategy",
    "NotIn",
    "PlacementGroupSchedulingStrategy",
]
