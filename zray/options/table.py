"""The options of tasks, actors and methods: one table, three records.

What    OPTIONS holds a row for each option: which of task, actor and method take it, with which
        default, what it may be, and one line for the docs. TaskOptions, ActorOptions and
        MethodOptions are made from keyword arguments by that table.
Never   takes an option and ignores it: what this release cannot honour raises OptionError, which
        names the option and the reason.
Spec    docs/reference/options.md, generated from `describe`.
"""

from __future__ import annotations

import reprlib
import warnings
from collections.abc import Mapping
from dataclasses import dataclass, fields
from functools import cache
from typing import Any, ClassVar, Self, TypeVar

from zray.errors import OptionError, OptionTypeError
from zray.protocol.limits import GENERATOR_BACKLOG_MAX, OPTION_BYTES_MAX
from zray.protocol.sizes import check_size, size_of
from zray.protocol.units import CPU, GPU, MEMORY, RESOURCE_UNITS, to_units

from . import placement, validators
from . import runtime_env as env_options
from .validators import Check, NumReturns, WrongTypeError, WrongValueError

# ------------------------------------------------------------------------------------------ table


@dataclass(frozen=True, slots=True)
class Option:
    """One row of the table.

    `defaults` has an entry for each of "task", "actor" and "method" that takes the option. An
    option that may only have its default is not `kept`: there is nothing to record.
    """

    name: str
    kind: str
    defaults: Mapping[str, Any]
    check: Check
    doc: str
    alias: str = ""
    kept: bool = True

    @property
    def field(self) -> str:
        """Its name in the records."""
        return self.alias or self.name


def _amount_or_auto(name: str, value: Any) -> float | str:
    """An amount, or "auto": as much as its runs use."""
    return AUTO if isinstance(value, str) and value == AUTO else validators.amount(name, value)


def _refused(name: str, why: str, doc: str, **defaults: Any) -> Option:
    """Make the row of an option that changes nothing here, and may only say so: its default."""
    accepted = [value for value in defaults.values() if value is not None][:1]
    check = validators.only(*accepted, why=why)
    return Option(name, "not in this release", defaults, check, doc, kept=False)


def _only_tunes(name: str, value: Any) -> bool:
    """Take an option of Ray that changes no result, with a warning that it does nothing."""
    if value is not True:
        warnings.warn(f"{name}={value!r} does nothing: events are always kept", stacklevel=7)
    return validators.boolean(name, value)


AUTO = "auto"
"""As much as its runs use."""

JOURNALED = ("replay", "state")
"""Kinds of recovery that bring an actor back as it was."""

_NO_FALLBACK = "what finds no node waits for one"
_NO_MODELS = "models of GPUs are not told apart: give nodes a label, and use label_selector"

_ROWS = (
    # What it needs.
    Option(
        "num_cpus", 'number >= 0, or "auto"', {"task": 1, "actor": None}, _amount_or_auto,
        "CPUs it holds while it runs. An actor that names no resource needs 1 to be placed and "
        "holds 0; one that names another resource holds 1. With auto it is as many as its runs "
        "have used.",
    ),
    Option(
        "num_gpus", "number >= 0", {"task": 0, "actor": 0}, validators.amount,
        "GPUs it holds, whole ones or a share of one; their indices are in CUDA_VISIBLE_DEVICES.",
    ),
    Option(
        "memory", 'bytes, or "auto"', {"task": 0, "actor": 0}, _amount_or_auto,
        "Memory it is counted with when it is placed; with auto as much as its runs have used. It "
        "is no limit for the process.",
    ),
    Option(
        "resources", "dict of name to number", {"task": None, "actor": None},
        validators.custom_resources,
        "Amounts of custom resources, as offered by zray.init or zray-node start.",
    ),
    Option(
        "scheduling_strategy", '"DEFAULT", "SPREAD" or a strategy',
        {"task": "DEFAULT", "actor": "DEFAULT"}, placement.scheduling_strategy,
        "Where to place it: where there is room, on the nodes in turn, or on the node that an "
        "object of zray.util.scheduling_strategies names.",
    ),
    Option(
        "placement_group", "placement group", {"task": "default", "actor": "default"},
        placement.placement_group,
        "Placement group to run in, as PlacementGroupSchedulingStrategy says it too. The default "
        "is that of the caller, where it captures its children, else none; None is in no group.",
    ),
    Option(
        "placement_group_bundle_index", "integer >= -1", {"task": -1, "actor": -1},
        validators.integer_from(-1), "Bundle of the group to run in; -1 is any that has room.",
    ),
    Option(
        "placement_group_capture_child_tasks", "bool", {"task": False, "actor": False},
        validators.boolean, "Whether what it submits runs in the group too, unless told otherwise.",
    ),
    Option(
        "label_selector", "dict of label to condition", {"task": None, "actor": None},
        placement.label_selector,
        'Labels that its node must have: "value", "!value", "in(a, b)", "!in(a, b)", "exists()" '
        'or "!exists()".',
    ),
    Option(
        "runtime_env", "dict", {"task": None, "actor": None}, env_options.runtime_env,
        "What its process has around it: variables, folders, modules, packages.",
    ),
    # What it is called.
    Option(
        "name", "string", {"task": None, "actor": None, "method": None}, validators.text,
        "A task's or method's name in events and errors; the name get_actor finds an actor by.",
    ),
    Option(
        "namespace", "string", {"actor": None}, validators.text,
        "Where the actor's name is valid; None is the namespace of the session.",
    ),
    Option(
        "get_if_exists", "bool", {"actor": False}, validators.boolean,
        "Return the actor that has the name already instead of raising NameTakenError.",
    ),
    Option(
        "lifetime", '"detached" or "non_detached"', {"actor": "non_detached"},
        validators.one_of("detached", "non_detached"),
        "A detached actor outlives its driver, with all that it creates, until it is killed.",
    ),
    # What it returns.
    Option(
        "num_returns", 'integer >= 0, "streaming" or "dynamic"', {"task": None, "method": None},
        validators.num_returns,
        "How many refs .remote returns. None is 1, or streaming for a generator. With dynamic the "
        "value of the one ref is those of all items.",
    ),
    Option(
        "_generator_backpressure_num_objects", "integer >= 1",
        {"task": GENERATOR_BACKLOG_MAX, "method": GENERATOR_BACKLOG_MAX},
        validators.integer_from(1),
        "Items a generator may run ahead of its consumer before it waits.",
        alias="generator_backlog",
    ),
    # What happens when it fails.
    Option(
        "max_retries", "integer >= -1", {"task": 3}, validators.integer_from(-1),
        "Times a task is started again after its worker died; -1 is without end.",
    ),
    Option(
        "retry_exceptions", "bool or list of exception classes", {"task": False, "method": False},
        validators.retry_exceptions,
        "Whether an exception of the function is a reason to retry, or which ones are.",
    ),
    Option(
        "speculate", "bool", {"task": False}, validators.boolean,
        "Whether a task that takes four times as long as others of its function runs a second time "
        "where a CPU is idle. What ends first counts: for functions that only compute a value.",
    ),
    Option(
        "max_calls", "integer >= 0", {"task": None}, validators.integer_from(0),
        "A worker ends after this many calls of it, to give back what leaked; 0 is never. None is "
        "1 for tasks that hold GPUs, whose memory CUDA keeps until then, and 0 for others.",
    ),
    Option(
        "recovery", '"none", "restart", "replay" or "state"', {"actor": None},
        validators.one_of("none", "restart", "replay", "state"),
        "What becomes of an actor whose process died: restart runs __init__ again; replay and "
        "state bring it back as it was, by its calls or by its state.",
    ),
    Option(
        "survives", '"process" or "node"', {"actor": None}, validators.one_of("process", "node"),
        "What a reply of an actor that comes back as it was outlives: the death of its worker, or "
        "also the loss of the node it lives on. None is process.",
    ),
    Option(
        "checkpoint_every", "integer >= 1", {"actor": None}, validators.integer_from(1),
        "Calls after which an actor that comes back as it was writes down its state. None is when "
        "it is worth while, or with recovery=\"state\" each.",
    ),
    Option(
        "max_restarts", "integer >= -1", {"actor": None}, validators.integer_from(-1),
        'Times an actor is restarted; -1 is without end. None is 0, or -1 with recovery="restart".',
    ),
    Option(
        "max_task_retries", "integer >= -1", {"actor": 0, "method": None},
        validators.integer_from(-1),
        "Times a call is sent again after its actor restarted. A method's None is the actor's.",
    ),
    # How its calls run.
    Option(
        "writable", "bool", {"task": False, "actor": False}, validators.boolean,
        "Copy arrays among the arguments at once, also those that were read-only when they were "
        "sent. Else only the pages are copied that are written to.",
    ),
    Option(
        "max_concurrency", "integer >= 1", {"actor": None}, validators.integer_from(1),
        "Calls that run at once. None is 1, or 1000 for a class with async methods.",
    ),
    Option(
        "concurrency_groups", "dict of name to integer >= 1", {"actor": None},
        validators.concurrency_groups,
        "Named pools of calls, each with a limit of its own.",
    ),
    Option(
        "concurrency_group", "string", {"method": None}, validators.text,
        "The group of the actor that the method's calls run in.",
    ),
    Option(
        "max_pending_calls", "integer >= 1, or -1", {"actor": -1},
        validators.integer_from(-1, but_not=0),
        "Calls of one caller that may wait before it gets PendingCallsLimitError; -1 is no limit.",
    ),
    Option(
        "isolation", '"process" or "shared"', {"actor": "process"},
        validators.one_of("process", "shared"),
        "A process of its own, or one shared with thousands of other actors.",
    ),
)  # fmt: skip

_REFUSED_ROWS = (
    _refused("fallback_strategy", _NO_FALLBACK, "What to try after that.", task=None, actor=None),
    _refused("accelerator_type", _NO_MODELS, "Model of GPU to place on.", task=None, actor=None),
    _refused("object_store_memory", "the store is shared", "Bytes of it to keep.", actor=None),
    Option(
        "allow_out_of_order_execution", "True", {"actor": None},
        validators.only(True, why="sync actors keep the order of calls, others do not"),
        "Whether calls may overtake each other: those of a sync actor never do.", kept=False,
    ),
    Option(
        "enable_task_events", "bool", {"task": True, "actor": True, "method": True},
        _only_tunes, "Taken for Ray's programs: events are always kept.", kept=False,
    ),
    _refused(
        "enable_tensor_transport", "arrays travel through shared memory",
        "Device-to-device transport of results.", actor=False,
    ),
    _refused(
        "tensor_transport", "arrays travel through shared memory",
        "Device-to-device transport of the result.", method=None,
    ),
)  # fmt: skip

OPTIONS: Mapping[str, Option] = {row.name: row for row in (*_ROWS, *_REFUSED_ROWS)}


def describe() -> list[tuple[str, str, str, str, str, str]]:
    """Return a row (name, kind, task, actor, method, doc) per option, for the docs.

    The three in the middle are the default there, or "" where the option does not apply.
    """

    def default(option: Option, target: str) -> str:
        return repr(option.defaults[target]) if target in option.defaults else ""

    return [
        (
            row.name,
            row.kind,
            default(row, "task"),
            default(row, "actor"),
            default(row, "method"),
            row.doc,
        )
        for row in OPTIONS.values()
    ]


_NONE_COUNTS = ("placement_group",)
"""Of these None is a value of its own. Of all others it stands for the default."""


# ---------------------------------------------------------------------------------------- records


@dataclass(frozen=True, slots=True)
class _Options:
    """What the three records share: they are made by `parse`, and changed by `merged`."""

    target: ClassVar[str] = ""

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> Self:
        """Return the record of keyword arguments `given`; None stands for the default.

        Raises OptionError for an option that is unknown, not of this target, wrong or refused.
        """
        return cls._made(cls._defaults(), given) if given else cls._of_defaults()

    @classmethod
    @cache
    def _of_defaults(cls) -> Self:
        return cls._made(cls._defaults(), {})

    @classmethod
    def _defaults(cls) -> dict[str, Any]:
        return {
            row.field: row.defaults[cls.target]
            for row in OPTIONS.values()
            if row.kept and cls.target in row.defaults
        }

    def merged(self, given: Mapping[str, Any]) -> Self:
        """Return a copy with the options `given` changed; None stands for the default.

        Raises OptionError as `parse` does.
        """
        return self._made({each.name: getattr(self, each.name) for each in fields(self)}, given)

    @classmethod
    def _made(cls, values: dict[str, Any], given: Mapping[str, Any]) -> Self:
        for name, value in given.items():
            option = _find(name, cls.target)
            is_default = value is None and name not in _NONE_COUNTS
            checked = option.defaults[cls.target] if is_default else _checked(option, cls, value)
            if option.kept:
                values[option.field] = checked
        made = cls(**values)
        made._check_together()
        return made

    def _check_together(self) -> None:
        """Refuse options that are right one by one and contradict each other."""

    def _unpickled(self, state: list[Any]) -> None:
        """Take over the values of a pickle; an earlier release may not have had the last ones."""
        names = [each.name for each in fields(self)]
        for name, value in {**self._defaults(), **dict(zip(names, state, strict=False))}.items():
            object.__setattr__(self, name, value)


_Record = TypeVar("_Record", bound=type[_Options])


def _loads_older_pickles(cls: _Record) -> _Record:
    """Give a record a __setstate__ that fills in the defaults of fields added since a release.

    The class body cannot define the method: on Python 3.11.2, dataclass(frozen=True, slots=True)
    replaces it.
    """
    record: Any = cls
    record.__setstate__ = _Options._unpickled
    return cls


@dataclass(frozen=True, slots=True)
class _PlacedOptions(_Options):
    """What tasks and actors share: where they run."""

    @property
    def names_strategy(self) -> bool:
        """Whether its author has said how it is placed: then its caller's group is not asked."""
        given: Any = self
        return bool(given.scheduling_strategy != "DEFAULT" or given.placement_group != "default")

    @property
    def _names_group(self) -> bool:
        given: Any = self
        return given.placement_group is not None and given.placement_group != "default"

    @property
    def learns(self) -> list[str]:
        """Resources of which it is to have as much as its runs use."""
        given: Any = self
        return [
            name
            for name, amount in ((CPU, given.num_cpus), (MEMORY, given.memory))
            if amount == AUTO
        ]

    @property
    def where(self) -> list[Any] | None:
        """Which node it goes to, as messages say it."""
        given: Any = self
        strategy = given.scheduling_strategy
        if self._names_group:
            strategy = placement.in_group(
                given.placement_group,
                given.placement_group_bundle_index,
                given.placement_group_capture_child_tasks,
            )
        return placement.where(strategy, given.label_selector)

    def _check_together(self) -> None:
        given: Any = self
        if not self._names_group:
            if given.placement_group_bundle_index != -1:
                raise OptionError(
                    "a bundle's index says nothing without a placement group: name it with"
                    " placement_group, or use PlacementGroupSchedulingStrategy",
                    option="placement_group_bundle_index",
                )
        elif given.scheduling_strategy != "DEFAULT":
            raise OptionError(
                "placement_group and scheduling_strategy both say where it runs: give one",
                option="placement_group",
            )


@_loads_older_pickles
@dataclass(frozen=True, slots=True)
class TaskOptions(_PlacedOptions):
    """Options of a remote function. `num_returns` None is 1, or "streaming" for a generator."""

    target: ClassVar[str] = "task"

    num_cpus: float | str
    num_gpus: float
    memory: float | str
    resources: Mapping[str, float] | None
    scheduling_strategy: Any
    placement_group: Any
    placement_group_bundle_index: int
    placement_group_capture_child_tasks: bool
    label_selector: Mapping[str, str] | None
    runtime_env: Mapping[str, Any] | None
    name: str | None
    num_returns: NumReturns | None
    generator_backlog: int
    max_retries: int
    retry_exceptions: bool | tuple[type[BaseException], ...]
    max_calls: int | None
    writable: bool
    speculate: bool

    def _check_together(self) -> None:
        _PlacedOptions._check_together(self)
        if self.speculate and self.max_retries == 0:
            raise OptionError(
                "speculate=True may run a task twice, and max_retries=0 says that it must not:"
                " drop one of them",
                option="speculate",
            )
        if self.speculate and self.num_returns == "streaming":
            self.refuse_speculation()

    @staticmethod
    def refuse_speculation() -> None:
        """Raise OptionError for a generator."""
        raise OptionError(
            "a generator can't run twice: its caller hears each item of the first run as it comes,"
            " so speculate=True is for functions that return",
            option="speculate",
        )

    def resource_request(self) -> dict[str, int]:
        """Return what the task holds while it runs, in units of 1/10000, without zeros."""
        return _request(self.num_cpus, self.num_gpus, self.memory, self.resources)

    @property
    def calls_max(self) -> int:
        """After how many calls a worker ends; 0: never."""
        return int(self.num_gpus > 0) if self.max_calls is None else self.max_calls

    @property
    def env_vars(self) -> dict[str, str]:
        """Environment variables that the task's process must have."""
        return dict((self.runtime_env or {}).get("env_vars", {}))


@_loads_older_pickles
@dataclass(frozen=True, slots=True)
class ActorOptions(_PlacedOptions):
    """Options of an actor class.

    `max_concurrency` None is 1, or 1000 for a class with async methods. Read `restarts` rather than
    `max_restarts` and `recovery`, which together say it.
    """

    target: ClassVar[str] = "actor"

    num_cpus: float | str | None
    num_gpus: float
    memory: float | str
    resources: Mapping[str, float] | None
    scheduling_strategy: Any
    placement_group: Any
    placement_group_bundle_index: int
    placement_group_capture_child_tasks: bool
    label_selector: Mapping[str, str] | None
    runtime_env: Mapping[str, Any] | None
    name: str | None
    namespace: str | None
    get_if_exists: bool
    lifetime: str
    recovery: str | None
    max_restarts: int | None
    max_task_retries: int
    max_concurrency: int | None
    concurrency_groups: Mapping[str, int] | None
    max_pending_calls: int
    isolation: str
    writable: bool
    checkpoint_every: int | None
    survives: str | None

    def resource_request(self) -> dict[str, int]:
        """Return what the actor holds while it lives, in units of 1/10000, without zeros.

        As in Ray, an actor that names a resource other than memory, but no CPU, holds one CPU.
        """
        names_one = bool(self.num_gpus or self.resources)
        cpus = self.num_cpus if self.num_cpus is not None else int(names_one)
        return _request(cpus, self.num_gpus, self.memory, self.resources)

    def placement_request(self) -> dict[str, int]:
        """Return what must be free when the actor is placed, in units of 1/10000, without zeros.

        An actor that names no resource is placed where a CPU is, so that a node is not flooded with
        them. Shared actors, which are many and small by intent, are placed freely.
        """
        request = self.resource_request()
        if self.num_cpus is None and self.isolation == "process":
            request.setdefault(CPU, RESOURCE_UNITS)
        return request

    @property
    def restarts(self) -> int:
        """How often the actor is restarted after its process died; -1 is without end."""
        if self.max_restarts is not None:
            return self.max_restarts
        return 0 if self.recovery in (None, "none") else -1

    @property
    def env_vars(self) -> dict[str, str]:
        """Environment variables that the actor's process must have."""
        return dict((self.runtime_env or {}).get("env_vars", {}))

    def _check_together(self) -> None:
        _PlacedOptions._check_together(self)
        if self.get_if_exists and self.name is None:
            raise OptionError("get_if_exists=True needs a name to look for", option="get_if_exists")
        if self.recovery == "none" and self.max_restarts:
            raise OptionError(
                f'recovery="none" contradicts max_restarts={self.max_restarts}: drop one of them',
                option="recovery",
            )
        if self.recovery not in (None, "none") and self.max_restarts == 0:
            raise OptionError(
                f'recovery="{self.recovery}" contradicts max_restarts=0: drop one of them',
                option="recovery",
            )
        self._check_journaled()
        if self.isolation == "shared" and self.where is not None:
            raise OptionError(
                'isolation="shared" shares a process with actors that are there already, so it'
                ' can\'t be placed: use isolation="process"',
                option="label_selector" if self.label_selector else "scheduling_strategy",
            )
        if self.isolation == "shared" and self.learns:
            raise OptionError(
                '"auto" is what a process has used, and isolation="shared" shares it with other'
                ' actors: use isolation="process", or name an amount',
                option="memory" if self.memory == AUTO else "num_cpus",
            )
        if self.isolation == "shared" and (self.num_gpus or self.runtime_env):
            option = "num_gpus" if self.num_gpus else "runtime_env"
            raise OptionError(
                f'{option} sets the environment of a process, and isolation="shared" shares the '
                'process with other actors: use isolation="process"',
                option=option,
            )

    def _check_journaled(self) -> None:
        """Refuse what can't come back as it was."""
        if self.recovery not in JOURNALED:
            for option in ("checkpoint_every", "survives"):
                if getattr(self, option) is not None:
                    raise OptionError(f'{option} needs recovery="replay" or "state"', option=option)
            return
        name = f'recovery="{self.recovery}"'
        if (self.max_concurrency or 1) > 1 or self.concurrency_groups:
            raise OptionError(
                f"{name} brings back the effect of calls that ran one after the other: it can't be"
                " had with max_concurrency or concurrency_groups",
                option="recovery",
            )


@_loads_older_pickles
@dataclass(frozen=True, slots=True)
class MethodOptions(_Options):
    """Options of an actor's method, or of one call of it.

    `max_task_retries` None is what the actor says. `num_returns` None is 1, or "streaming" for a
    generator.
    """

    target: ClassVar[str] = "method"

    name: str | None
    num_returns: NumReturns | None
    generator_backlog: int
    retry_exceptions: bool | tuple[type[BaseException], ...]
    max_task_retries: int | None
    concurrency_group: str | None


def _find(name: str, target: str) -> Option:
    """Return the row of an option of `target`, or raise with the nearest name there is."""
    option = OPTIONS.get(name)
    if option is not None and target in option.defaults:
        return option
    if option is not None:
        targets = " and ".join(f"{each}s" for each in option.defaults)
        raise OptionError(f"{name} is an option of {targets}, not of {target}s", option=name)
    import difflib

    known = [row.name for row in OPTIONS.values() if target in row.defaults]
    near = difflib.get_close_matches(name, known, n=1)
    advice = f"did you mean {near[0]}?" if near else f"there are {', '.join(sorted(known))}"
    raise OptionError(f"{name!r} is not an option of {target}s: {advice}", option=name)


def _checked(option: Option, cls: type[_Options], value: Any) -> Any:
    """Return `value` as the record keeps it."""
    try:
        checked = option.check(option.name, value)
    except WrongValueError as wrong:
        # Not repr: the value may be huge, or raise when it is shown.
        shown = reprlib.repr(value)
        given = f"{cls.target} option {option.name}={shown}"
        if option.name == "runtime_env":
            raise env_options.refusal(given, wrong) from None
        kind = OptionTypeError if isinstance(wrong, WrongTypeError) else OptionError
        raise kind(f"{given}: {wrong}", option=option.name) from None
    # Its size, whatever it is: a number here is an amount, such as bytes of memory.
    check_size(f"{cls.target} option {option.name}", size_of(checked), OPTION_BYTES_MAX)
    return checked


def _request(
    num_cpus: float | str,
    num_gpus: float,
    memory: float | str,
    resources: Mapping[str, float] | None,
) -> dict[str, int]:
    """Return amounts as units by resource name, without zeros; of what is learnt, the first."""
    first_cpus = 1 if isinstance(num_cpus, str) else num_cpus
    first_memory = 0 if isinstance(memory, str) else memory
    amounts = {CPU: first_cpus, GPU: num_gpus, MEMORY: first_memory, **(resources or {})}
    return {name: to_units(amount) for name, amount in amounts.items() if amount}
