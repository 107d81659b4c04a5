"""Validators for fields about tasks and actors, in the style of validators.py.

After validation, a state machine can rely on the type and size of each field. It must still check
whether the sender may use an id.
"""

from __future__ import annotations

from typing import Any

from zray.errors import OptionError

from .ids import GROUP_ID_BYTES, TASK_NUMBER_MAX
from .labels import parse_selector
from .limits import (
    BUNDLES_MAX,
    ERROR_KINDS_MAX,
    ERROR_MESSAGE_CHARACTERS_MAX,
    ERROR_TRACEBACK_BYTES_MAX,
    EVENTS_BATCH_BYTES_MAX,
    FUNCTION_NAME_CHARACTERS_MAX,
    FUNCTIONS_COUNTED_MAX,
    MAP_CHUNK_TASKS,
    USAGE_ROWS_MAX,
)
from .specs import TaskSpec
from .units import CPU, MEMORY, is_amounts
from .validators import (
    COUNT_MAX,
    Check,
    dict_of,
    is_bytes,
    is_count,
    is_flag,
    is_object,
    is_process,
    is_seconds,
    is_text,
    list_of,
    or_none,
    row_of,
)

_BATCH_TASKS_MAX = MAP_CHUNK_TASKS
_SPEC_FIELDS_MIN = 9

is_objects = list_of(is_object)
_is_environment = dict_of(is_text, is_text)


def is_integer(value: Any) -> bool:
    """Check an integer that may be negative."""
    return type(value) is int and -COUNT_MAX < value < COUNT_MAX


def is_task_number(value: Any) -> bool:
    return type(value) is int and 0 <= value <= TASK_NUMBER_MAX


BATCH_INPUTS = 7
"""The position of the optional last field of a SUBMIT row."""


def is_batch(row: Any) -> bool:
    """Check a SUBMIT row: [class_no, first, count, low, high, mode, retries], optional inputs."""
    if type(row) is not list or not 7 <= len(row) <= 8:
        return False
    if not all(type(field) is int for field in row[:7]) or not all(map(is_objects, row[7:])):
        return False
    class_number, first, count, low, high, mode, retries = row[:7]
    return (
        0 <= class_number < COUNT_MAX
        and 0 <= first <= TASK_NUMBER_MAX
        and 0 <= low < high <= count <= _BATCH_TASKS_MAX
        and mode in (0, 1)
        and -1 <= retries < COUNT_MAX
    )


def is_report(row: Any) -> bool:
    """Check a FINISHED report: [client, first, low, high, busy_us].

    The failed items and the resource usage of a long task may follow.
    """
    if type(row) is not list or not 5 <= len(row) <= 7:
        return False
    client, first, low, high, busy_us, *optional = row
    return (
        is_process(client)
        and all(map(is_count, (first, low, high, busy_us)))
        and low < high <= _BATCH_TASKS_MAX
        and (not optional or _are_failed_items(optional[0], low, high))
        and (len(optional) < 2 or _is_usage(optional[1]))
    )


def _is_usage(row: Any) -> bool:
    """Check [wall time in us, CPU time in us or -1 if unknown, peak memory in bytes]."""
    if type(row) is not list or len(row) != 3:
        return False
    wall_us, cpu_us, peak_bytes = row
    return is_count(wall_us) and (cpu_us == -1 or is_count(cpu_us)) and is_count(peak_bytes)


def _are_failed_items(items: Any, low: int, high: int) -> bool:
    return (
        type(items) is list
        and len(items) <= high - low
        and all(type(item) is int and low <= item < high for item in items)
    )


def is_stolen_range(row: Any) -> bool:
    """Check a STEAL_REPLY range: [client, first, low, high]."""
    return type(row) is list and len(row) == 4 and is_process(row[0]) and is_range(row[1:])


def is_range(row: Any) -> bool:
    """Check a RECONCILE range: [first, low, high]."""
    if type(row) is not list or len(row) != 3:
        return False
    _first, low, high = row
    return all(map(is_count, row)) and low < high <= _BATCH_TASKS_MAX


def is_events(value: Any) -> bool:
    """Check the size of the packed events in EVENTS, which the node stores without decoding."""
    return type(value) is bytes and len(value) <= EVENTS_BATCH_BYTES_MAX


def _text_up_to(characters_max: int) -> Check:
    """Return a validator for a string of at most this many characters."""
    return lambda value: type(value) is str and len(value) <= characters_max


_is_name = _text_up_to(FUNCTION_NAME_CHARACTERS_MAX)
_is_named = row_of(_is_name, is_flag)
_is_function_stats = row_of(_is_name, is_flag, is_count, is_count, is_seconds)
_is_error = row_of(
    *(_is_name, _is_name, _text_up_to(FUNCTION_NAME_CHARACTERS_MAX + 20)),
    *(_text_up_to(ERROR_MESSAGE_CHARACTERS_MAX), _text_up_to(ERROR_TRACEBACK_BYTES_MAX)),
    *(is_count, is_seconds),
)


def is_task_stats(value: Any) -> bool:
    """Check the statistics in EVENTS: [runs without an event, functions, errors, omitted errors].

    A function is [name, is an actor method, ran, failed, seconds]. An error is [function, type,
    location, message, traceback, count, first time]. An optional fifth entry has the resource usage
    of long tasks and actors, each [name, is a class, *usage].
    """
    if type(value) is not list or len(value) not in (4, 5):
        return False
    runs, functions, errors, errors_dropped, *usage = value
    return (
        is_count(runs)
        and _is_list(functions, _is_function_stats, FUNCTIONS_COUNTED_MAX + 2)
        and _is_list(errors, _is_error, ERROR_KINDS_MAX)
        and is_count(errors_dropped)
        and (not usage or _is_list(usage[0], _is_usage_row, USAGE_ROWS_MAX))
    )


def _is_usage_row(row: Any) -> bool:
    return type(row) is list and len(row) == 5 and _is_named(row[:2]) and _is_usage(row[2:])


def _is_list(value: Any, check: Check, len_max: int) -> bool:
    return type(value) is list and len(value) <= len_max and all(map(check, value))


# -- options ---------------------------------------------------------------------------------------


def is_task_spec(row: Any) -> bool:
    """Check a packed TaskSpec."""
    if type(row) is not list or not _SPEC_FIELDS_MIN <= len(row) <= len(TaskSpec._fields):
        return False
    spec = TaskSpec(*row)
    return (
        is_bytes(spec.function_id)
        and is_text(spec.name)
        and is_amounts(spec.resources)
        and type(spec.returns) is int
        and type(spec.max_retries) is int
        and _is_environment(spec.env_vars)
        and is_placement(spec.where)
        and (spec.auto_resources == () or _is_auto_resources(spec.auto_resources))
    )


def _is_auto_resources(value: Any) -> bool:
    """Check a list of the resources whose amounts the node estimates automatically."""
    return type(value) is list and len(value) <= 2 and all(each in (CPU, MEMORY) for each in value)


is_script_modules = or_none(row_of(is_text, is_text, is_text))
_is_objects = list_of(is_object)
_is_durable = or_none(row_of(is_text, is_text, is_text, is_text))
_is_restart_spec = or_none(
    row_of(is_integer, or_none(is_seconds), is_seconds, is_seconds, is_bytes)
)
_ACTOR_SPEC_FIELDS: dict[str, Check] = {
    "name": or_none(is_text),
    "namespace": or_none(is_text),
    "class": is_text,
    "restarts": is_integer,
    "detached": is_flag,
    "isolation": lambda value: value in ("process", "shared", "service"),
    "env": _is_environment,
    "placement": is_amounts,
    "resources": is_amounts,
}


def is_actor_spec(details: Any) -> bool:
    """Check an ActorSpec."""
    return (
        type(details) is dict
        and all(map(is_text, details))
        and all(
            name in details and check(details[name]) for name, check in _ACTOR_SPEC_FIELDS.items()
        )
        and is_placement(details.get("where"))
        and _is_auto_resources(details.get("learns", []))
        and _is_objects(details.get("pins", []))
        and is_count(details.get("load_failures", 0))
        and _is_durable(details.get("durable"))
        and _is_restart_spec(details.get("restart_policy"))
        and ("creator" not in details or is_object(details["creator"]))
        and (details["isolation"] != "service" or _is_served(details))
    )


def _is_served(details: dict[str, Any]) -> bool:
    """Check an actor that runs in the sender's own program, which no node places or restarts."""
    return (
        details["restarts"] == 0
        and not details["detached"]
        and not details["placement"]
        and not details["resources"]
        and details.get("where") is None
        and type(details.get("data_only", False)) is bool
    )


def is_placement(value: Any) -> bool:
    """Check placement constraints as zray/options/placement.py writes them, or None.

    The form is [strategy, node, soft, label selector, group, soft label selector]. The last two may
    be None or missing. The group is [group id, bundle index, capture_child_tasks].
    """
    if value is None:
        return True
    if type(value) is not list or not 4 <= len(value) <= 6:
        return False
    strategy, node, soft, selector, group, soft_selector = (*value, None, None)[:6]
    return (
        strategy in ("DEFAULT", "SPREAD")
        and (node == b"" or is_process(node))
        and type(soft) is bool
        and _is_selector(selector)
        and (group is None or _is_bundle_choice(group))
        and (soft_selector is None or _is_selector(soft_selector))
    )


def _is_selector(value: Any) -> bool:
    if not _is_environment(value):
        return False
    try:
        parse_selector(value)
    except OptionError:
        return False
    return True


def _is_bundle_choice(value: Any) -> bool:
    if type(value) is not list or len(value) != 3:
        return False
    group_id, bundle_index, capture_child_tasks = value
    return (
        type(group_id) is bytes
        and len(group_id) == GROUP_ID_BYTES
        and type(bundle_index) is int
        and -1 <= bundle_index < BUNDLES_MAX
        and type(capture_child_tasks) is bool
    )
