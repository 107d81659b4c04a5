"""Validates the placement options, and encodes them for messages."""

from collections.abc import Mapping
from typing import Any

from zray.errors import OptionError
from zray.protocol.labels import parse_selector

from .validators import WrongTypeError, WrongValueError


def scheduling_strategy(_name: str, value: Any) -> Any:
    """Accept "DEFAULT", "SPREAD" or an object of zray.util.scheduling_strategies."""
    if isinstance(value, str):
        if value in ("DEFAULT", "SPREAD"):
            return value
        raise WrongValueError("it must be 'DEFAULT' or 'SPREAD'")
    from zray.util.scheduling_strategies import (  # Few programs need this import.
        NodeAffinitySchedulingStrategy,
        NodeLabelSchedulingStrategy,
        PlacementGroupSchedulingStrategy,
    )

    if isinstance(
        value,
        NodeAffinitySchedulingStrategy
        | NodeLabelSchedulingStrategy
        | PlacementGroupSchedulingStrategy,
    ):
        return value
    raise WrongTypeError(
        "it must be 'DEFAULT', 'SPREAD', or a strategy of zray.util.scheduling_strategies"
    )


def placement_group(_name: str, value: Any) -> Any:
    """Accept a placement group, "default" or None."""
    if value is not None and value != "default":
        from zray.util.scheduling_strategies import is_placement_group

        if not is_placement_group(value):
            raise WrongValueError("it must be a placement group from zray.util.placement_group()")
    return value


def group_strategy(group: Any, bundle: int, captures: bool) -> Any:
    """Return the strategy that is equivalent to the three placement group options."""
    from zray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    return PlacementGroupSchedulingStrategy(group, bundle, captures)


def encode_constraints(strategy: Any, selector: Mapping[str, str] | None) -> list[Any] | None:
    """Return [strategy, node, soft, label selector, group, soft labels], or None for any node.

    The last two are omitted if both are empty. brokers/resources/node_selection.py decodes the
    list.
    """
    if strategy == "DEFAULT" and not selector:
        return None
    if isinstance(strategy, str):
        return [strategy, b"", False, dict(selector or {})]
    node_id: str = getattr(strategy, "node_id", "")
    conditions = {**(selector or {}), **getattr(strategy, "selector", {})}
    soft = getattr(strategy, "soft_affinity", False)
    fields: list[Any] = ["DEFAULT", bytes.fromhex(node_id), soft, conditions]
    group, soft_labels = getattr(strategy, "group", None), getattr(strategy, "wishes", {})
    return [*fields, group, soft_labels] if group is not None or soft_labels else fields


def label_selector(_name: str, value: Any) -> dict[str, str]:
    if not isinstance(value, Mapping) or not all(
        isinstance(text, str) for pair in value.items() for text in pair
    ):
        raise WrongTypeError('it must be a dict of strings, such as {"zone": "in(a, b)"}')
    try:
        parse_selector(value)
    except OptionError as error:
        raise WrongValueError(str(error)) from None
    return dict(value)
