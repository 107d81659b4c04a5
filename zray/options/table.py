"""The options of tasks, actors and methods: one table, and three records built from it.

OPTIONS gives each option's targets, defaults, validator and description. The reference manual is
generated from describe(). No option is silently ignored: one that this release cannot honour raises
an OptionError with the reason. The fields of the records are stored in pickles, so their names and
order must not change.
"""

import reprlib
import warnings
from collections.abc import Mapping
from dataclasses import dataclass, fields
from functools import cache
from typing import Any, ClassVar, Literal, Self

from zray.errors import OptionError, OptionTypeError
from zray.protocol.accelerators import DEVICE_RESOURCES
from zray.protocol.limits import GENERATOR_BACKLOG_MAX
from zray.protocol.sizes import check_option_size, size_of
from zray.protocol.specs import JOURNALED, ActorSpec, MethodSpec, default_concurrency
from zray.protocol.units import CPU, GPU, MEMORY, RESOURCE_UNITS, to_units

from . import placement, timeout, validators
from . import runtime_env as env_options
from .restart_policy import RestartPolicy, restart_policy
from .validators import NumReturns, Validator, WrongTypeError, WrongValueError

# ------------------------------------------------------------------------------------------ table


@dataclass(frozen=True, slots=True)
class Option:
    """A row of the table.

    `defaults` has an entry for each of "task", "actor" and "method" that accepts the option.
    `is_stored` is False for an option that has no effect, and thus no field in the records.
    """

    name: str
    kind: str
    defaults: Mapping[str, Any]
    check: Validator
    doc: str
    alias: str = ""
    is_stored: bool = True

    @property
    def field(self) -> str:
        """The name of its field in the records."""
        return self.alias or self.name


def _amount_or_auto(name: str, value: Any) -> float | str:
    return AUTO if isinstance(value, str) and value == AUTO else validators.amount(name, value)


def _only(*accepted: Any, why: str) -> validators.Validator:
    """Return a validator that accepts only the values that this release supports."""

    def check(_name: str, value: Any) -> Any:
        # Compare the types first, because 0 == False and comparing an array yields an array.
        if any(type(value) is type(each) and value == each for each in accepted):
            return value
        raise validators.WrongValueError(f"not in this release: {why}")

    return check


def _unsupported(name: str, why: str, doc: str, **defaults: Any) -> Option:
    """Return the row of an unsupported option, which accepts only its default."""
    accepted = [value for value in defaults.values() if value is not None][:1]
    check = _only(*accepted, why=why)
    return Option(name, "not in this release", defaults, check, doc, is_stored=False)


def _ignored_with_warning(name: str, value: Any) -> bool:
    """Accept one of Ray's options that does not affect results, and warn that it is ignored."""
    if value is not True:
        warnings.warn(f"{name}={value!r} does nothing: events are always kept", stacklevel=7)
    return validators.boolean(name, value)


AUTO = "auto"
"""The amount that requests automatic resource sizing from the usage of earlier runs."""

_NO_FALLBACK = "a request that fits no node waits for one"
_NO_MODELS = "GPU models are not detected: give the nodes a label, and use label_selector"

_ROWS = (
    # Resources and placement.
    Option(
        "num_cpus", 'number >= 0, or "auto"', {"task": 1, "actor": None}, _amount_or_auto,
        "The CPUs to reserve while it runs. An actor that requests no resources needs 1"
        " CPU to be placed and then reserves 0; an actor that requests GPUs or custom"
        " resources reserves 1. With auto, the amount follows the usage of earlier runs.",
    ),
    Option(
        "num_gpus", "number >= 0", {"task": 0, "actor": 0}, validators.amount,
        "The GPUs to reserve: a whole number, or a fraction of one GPU. Their indices are"
        " in CUDA_VISIBLE_DEVICES.",
    ),
    Option(
        "memory", 'bytes, or "auto"', {"task": 0, "actor": 0}, _amount_or_auto,
        "The memory to reserve. It affects scheduling only and does not limit the process."
        " With auto, the amount follows the usage of earlier runs.",
    ),
    Option(
        "resources", "dict of name to number", {"task": None, "actor": None},
        validators.custom_resources,
        "The custom resources to reserve, as offered by zray.init or zray-node start.",
    ),
    Option(
        "scheduling_strategy", '"DEFAULT", "SPREAD" or a strategy',
        {"task": "DEFAULT", "actor": "DEFAULT"}, placement.scheduling_strategy,
        "How to choose a node. DEFAULT uses a node with free resources, SPREAD uses the"
        " nodes in turn, and an object of zray.util.scheduling_strategies selects a node,"
        " labels or a placement group.",
    ),
    Option(
        "placement_group", "placement group", {"task": "default", "actor": "default"},
        placement.placement_group,
        "The placement group to run in, equivalent to PlacementGroupSchedulingStrategy."
        " The default is the caller's group if that captures child tasks, and otherwise no"
        " group. None means no group.",
    ),
    Option(
        "placement_group_bundle_index", "integer >= -1", {"task": -1, "actor": -1},
        validators.integer_from(-1),
        "The bundle of the placement group to run in; -1 means any bundle with free resources.",
    ),
    Option(
        "placement_group_capture_child_tasks", "bool", {"task": False, "actor": False},
        validators.boolean,
        "Whether the tasks and actors that it submits run in the same placement group by default.",
    ),
    Option(
        "label_selector", "dict of label to condition", {"task": None, "actor": None},
        placement.label_selector,
        'The labels that its node must have. A condition is "value", "!value", "in(a, b)",'
        ' "!in(a, b)", "exists()" or "!exists()".',
    ),
    Option(
        "runtime_env", "dict", {"task": None, "actor": None}, env_options.runtime_env,
        "The environment of its process: environment variables, working directory, modules"
        " and packages.",
    ),
    # Naming.
    Option(
        "name", "string", {"task": None, "actor": None, "method": None}, validators.text,
        "For a task or method, its name in events and errors. For an actor, the name that"
        " get_actor looks up.",
    ),
    Option(
        "namespace", "string", {"actor": None}, validators.text,
        "The namespace of the actor's name; None means the driver's namespace.",
    ),
    Option(
        "get_if_exists", "bool", {"actor": False}, validators.boolean,
        "If an actor with this name exists, return it instead of raising NameTakenError.",
    ),
    Option(
        "lifetime", '"detached" or "non_detached"', {"actor": "non_detached"},
        validators.one_of("detached", "non_detached"),
        "A detached actor, and everything that it creates, outlives its driver until it is"
        " killed.",
    ),
    # Results.
    Option(
        "num_returns", 'integer >= 0, "streaming" or "dynamic"', {"task": None, "method": None},
        validators.num_returns,
        "The number of refs that .remote returns. None means 1, or streaming for a"
        " generator. With dynamic, the single ref resolves to the refs of all items.",
    ),
    Option(
        "_generator_backpressure_num_objects", "integer >= 1",
        {"task": GENERATOR_BACKLOG_MAX, "method": GENERATOR_BACKLOG_MAX},
        validators.integer_from(1),
        "The number of items that a generator may produce ahead of its consumer before it"
        " waits (backpressure).",
        alias="generator_backlog",
    ),
    # Time.
    Option(
        "timeout", "seconds", {"task": None, "method": None}, timeout.time_limit,
        "The time from submission after which the work never starts, or is cancelled, and its"
        " result is DeadlineExceededError. Nested work inherits the deadline, unless its own"
        " timeout is math.inf.",
    ),
    Option(
        "after", "seconds", {"method": None}, timeout.duration,
        "The delay before an actor call is sent. Later calls do not wait for it.",
    ),
    Option(
        "every", "seconds > 0", {"method": None}, timeout.period,
        "Repeats an actor call with this period until zray.cancel(ref). A tick is skipped while"
        " the previous one is unfinished.",
    ),
    Option(
        "batch_size", "integer >= 1", {"method": None}, validators.integer_from(1),
        "In @zray.method: the method takes up to this many calls at once, with a list for each"
        " parameter, and returns a list of their results.",
    ),
    Option(
        "batch_wait", "seconds", {"method": None}, timeout.duration,
        "In @zray.method: how long a call waits for its batch to fill. None means 0, which batches"
        " only the calls that are already queued.",
    ),
    Option(
        "stall_timeout", "seconds > 0", {"method": None}, timeout.positive_limit,
        "In @zray.method, for a generator: the actor ends the stream with StreamStalledError if its"
        " reader has taken no item, and another call has waited, for this long. None means 20 s.",
    ),
    Option(
        "may_block", "bool", {"method": None}, validators.boolean,
        'In @zray.method: False declares that the method only computes, so a "state" actor need not'
        " pickle its state before each pipelined call. True declares that it may wait. None leaves"
        " that to an analysis of its code.",
    ),
    Option(
        "read_only", "bool", {"method": None}, validators.boolean,
        "In @zray.method: True runs a method of a key on a copy of its last committed state, also"
        " while another call of that key waits. It creates no key, and its changes are dropped.",
    ),
    Option(
        "deduplicate", "bool", {"method": None}, validators.boolean,
        "In @zray.method: False lets a journaled actor run each call that a retried or"
        " reconstructed task makes, as an actor without a journal does.",
    ),
    Option(
        "request_id", "string", {"method": None}, validators.text,
        "For one call of a key: a later call with the same id gets the first outcome, and the"
        " method does not run again. The id lasts for the request_ttl of the KeyedActors.",
    ),
    # Failures.
    Option(
        "max_retries", "integer >= -1", {"task": 3}, validators.integer_from(-1),
        "The number of times that a task is retried after its worker has died; -1 means no"
        " limit.",
    ),
    Option(
        "retry_exceptions", "bool or list of exception classes", {"task": False, "method": False},
        validators.retry_exceptions,
        "Whether to retry also when the function raises an exception, or the exception"
        " classes for which to do so.",
    ),
    Option(
        "speculate", "bool", {"task": False}, validators.boolean,
        "Whether to start a second attempt on an idle CPU when a task takes four times as"
        " long as other tasks of its function. The first result wins, so use it only for"
        " functions without side effects.",
    ),
    Option(
        "any_attempt", "bool", {"task": False, "method": None}, validators.boolean,
        "Whether the results of differing attempts may be mixed, because each return value or item"
        " stands on its own. A lost result is then replaced without a comparison, and a retried"
        " generator continues its stream with whatever it yields. A journaled actor always compares"
        " its items.",
    ),
    Option(
        "max_calls", "integer >= 0", {"task": None}, validators.integer_from(0),
        "The number of calls after which a worker exits, which frees leaked resources; 0"
        " means never. None means 1 for tasks with GPUs or other devices, whose driver keeps their"
        " memory until the process exits, and 0 for other tasks.",
    ),
    Option(
        "recovery", '"none", "restart", "replay" or "state"', {"actor": None},
        validators.one_of("none", "restart", "replay", "state"),
        "How to recover an actor whose process has died. restart runs __init__ again."
        " replay restores the actor's state by replaying its calls, and state restores it"
        " from a saved copy.",
    ),
    Option(
        "survives", '"process" or "node"', {"actor": None}, validators.one_of("process", "node"),
        'The failure that an actor with recovery="replay" or "state" survives without'
        " losing an answered call: the death of its process, or also the loss of its node."
        " None means process.",
    ),
    Option(
        "durable", "directory or True", {"actor": None}, validators.directory_or_true,
        'Syncs the journal of a named actor with recovery="replay" or "state" before each'
        " reply. With a directory, creating the actor again resumes it. With True, a detached"
        " actor keeps its journal on its node and comes back by itself.",
    ),
    Option(
        "checkpoint_every", "integer >= 1", {"actor": None}, validators.integer_from(1),
        'The number of calls between the checkpoints of an actor with recovery="replay" or'
        ' "state". None means an automatic interval for replay, and every call for state.',
    ),
    Option(
        "max_restarts", "integer >= -1", {"actor": None}, validators.integer_from(-1),
        "The number of times that an actor is restarted; -1 means no limit. None means 0,"
        ' or -1 if restart_policy is set or recovery is a mode other than "none". An actor in a'
        " crash loop restarts with exponential backoff.",
    ),
    Option(
        "restart_policy", "zray.RestartPolicy", {"actor": None}, restart_policy,
        "Limits the rate of restarts, sets the backoff between them, and lists the exceptions"
        " that count as a crash. max_restarts still limits their total number.",
    ),
    Option(
        "max_task_retries", "integer >= -1", {"actor": 0, "method": None},
        validators.integer_from(-1),
        "The number of times that a call is retried after its actor has restarted. For a"
        " method, None means the actor's setting.",
    ),
    # Execution.
    Option(
        "writable", "bool", {"task": False, "actor": False}, validators.boolean,
        "Copy array arguments up front, including those that were read-only when they were"
        " sent. Otherwise pages are copied only when they are written to.",
    ),
    Option(
        "max_concurrency", "integer >= 1", {"actor": None}, validators.integer_from(1),
        "The number of calls that may run at once. None means 1, or 1000 for a class with"
        " async methods.",
    ),
    Option(
        "concurrency_groups", "dict of name to integer >= 1", {"actor": None},
        validators.concurrency_groups,
        "Named groups of calls, each with its own concurrency limit.",
    ),
    Option(
        "concurrency_group", "string", {"method": None}, validators.text,
        "The actor's concurrency group in which the method's calls run.",
    ),
    Option(
        "max_pending_calls", "integer >= 1, or -1", {"actor": -1},
        validators.integer_from(-1, but_not=0),
        "The number of pending calls that one caller may have before it gets"
        " PendingCallsLimitError; -1 means no limit.",
    ),
    Option(
        "isolation", '"process" or "shared"', {"actor": "process"},
        validators.one_of("process", "shared"),
        "Whether the actor gets its own process, or shares one with up to thousands of"
        " other actors.",
    ),
)  # fmt: skip

_UNSUPPORTED_ROWS = (
    _unsupported(
        "fallback_strategy", _NO_FALLBACK, "Alternative placements.", task=None, actor=None,
    ),
    _unsupported("accelerator_type", _NO_MODELS, "The GPU model to run on.", task=None, actor=None),
    _unsupported(
        "object_store_memory", "the store is shared", "Store memory to reserve.", actor=None,
    ),
    Option(
        "allow_out_of_order_execution", "True", {"actor": None},
        _only(True, why="sync actors keep the order of calls, others do not"),
        "Whether calls may run out of order. The calls of a sync actor never do.", is_stored=False,
    ),
    Option(
        "enable_task_events", "bool", {"task": True, "actor": True, "method": True},
        _ignored_with_warning, "Accepted for compatibility with Ray. Events are always recorded.",
        is_stored=False,
    ),
    _unsupported(
        "enable_tensor_transport", "arrays travel through shared memory",
        "Device-to-device transport of results.", actor=False,
    ),
    _unsupported(
        "tensor_transport", "arrays travel through shared memory",
        "Device-to-device transport of the result.", method=None,
    ),
)  # fmt: skip

OPTIONS: Mapping[str, Option] = {row.name: row for row in (*_ROWS, *_UNSUPPORTED_ROWS)}


def describe() -> list[tuple[str, str, str, str, str, str]]:
    """Return (name, kind, task, actor, method, doc) for each option, for the reference manual.

    The task, actor and method columns hold the default, or "" if the option does not apply.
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


_NONE_IS_A_VALUE = ("placement_group",)
"""The options for which None is a real value. For all others it means the default."""


# ---------------------------------------------------------------------------------------- records


@dataclass(frozen=True, slots=True)
class _Options:
    """The base class of the three immutable options records."""

    target: ClassVar[str] = ""

    @classmethod
    def parse(cls, options: Mapping[str, Any]) -> Self:
        """Build a record from keyword arguments, where None means the default.

        Raises OptionError if an option is unknown, invalid, unsupported or not for this target.
        """
        return cls._build(cls._defaults(), options) if options else cls._default_record()

    @classmethod
    @cache
    def _default_record(cls) -> Self:
        return cls._build(cls._defaults(), {})

    @classmethod
    def _defaults(cls) -> dict[str, Any]:
        return {
            row.field: row.defaults[cls.target]
            for row in OPTIONS.values()
            if row.is_stored and cls.target in row.defaults
        }

    def merged(self, overrides: Mapping[str, Any]) -> Self:
        """Return a copy with some options overridden. The rules and errors are those of `parse`."""
        return self._build(
            {each.name: getattr(self, each.name) for each in fields(self)}, overrides
        )

    @classmethod
    def _build(cls, values: dict[str, Any], options: Mapping[str, Any]) -> Self:
        for name, value in options.items():
            option = _find(name, cls.target)
            is_default = value is None and name not in _NONE_IS_A_VALUE
            checked = option.defaults[cls.target] if is_default else _validated(option, cls, value)
            if option.is_stored:
                values[option.field] = checked
        record = cls(**values)
        record._check_consistency()
        return record

    def _check_consistency(self) -> None:
        """Raise OptionError for options that contradict each other."""

    def _unpickled(self, state: list[Any]) -> None:
        """Restore a pickled record. An older release may have lacked the last fields."""
        names = [each.name for each in fields(self)]
        for name, value in {**self._defaults(), **dict(zip(names, state, strict=False))}.items():
            object.__setattr__(self, name, value)


def _loads_older_pickles[Record: type[_Options]](cls: Record) -> Record:
    """Give a record a __setstate__ that fills in the defaults of fields added since a release.

    A base class cannot provide the method: dataclass(frozen=True, slots=True) would override it.
    """
    record: Any = cls
    record.__setstate__ = _Options._unpickled
    return cls


@dataclass(frozen=True, slots=True)
class _PlacedOptions(_Options):
    """The placement options that tasks and actors share."""

    @property
    def has_explicit_placement(self) -> bool:
        """Whether the placement is explicit, so that the caller's group is not inherited."""
        options: Any = self
        return bool(
            options.scheduling_strategy != "DEFAULT" or options.placement_group != "default"
        )

    @property
    def _has_group(self) -> bool:
        options: Any = self
        return options.placement_group is not None and options.placement_group != "default"

    @property
    def auto_resources(self) -> list[Any]:
        """The resources whose amount is "auto"."""
        options: Any = self
        amounts = ((CPU, options.num_cpus), (MEMORY, options.memory))
        return [name for name, amount in amounts if amount == AUTO]

    @property
    def constraints(self) -> list[Any] | None:
        """The placement constraints, encoded for messages."""
        options: Any = self
        strategy = options.scheduling_strategy
        if self._has_group:
            strategy = placement.group_strategy(
                options.placement_group,
                options.placement_group_bundle_index,
                options.placement_group_capture_child_tasks,
            )
        return placement.encode_constraints(strategy, options.label_selector)

    def _check_consistency(self) -> None:
        options: Any = self
        if not self._has_group:
            if options.placement_group_bundle_index != -1:
                raise OptionError(
                    "a bundle index needs a placement group: name one with"
                    " placement_group, or use PlacementGroupSchedulingStrategy",
                    option="placement_group_bundle_index",
                )
        elif options.scheduling_strategy != "DEFAULT":
            raise OptionError(
                "placement_group and scheduling_strategy both set the placement: give only one",
                option="placement_group",
            )


@_loads_older_pickles
@dataclass(frozen=True, slots=True)
class TaskOptions(_PlacedOptions):
    """The options of a remote function."""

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
    any_attempt: bool
    timeout: float | None

    def _check_consistency(self) -> None:
        _PlacedOptions._check_consistency(self)
        if self.speculate and self.max_retries == 0:
            raise OptionError(
                "speculate=True may run a task twice, which max_retries=0 forbids: drop"
                " one of them",
                option="speculate",
            )
        if self.speculate and self.num_returns == "streaming":
            self.refuse_speculation()

    @staticmethod
    def refuse_speculation() -> None:
        raise OptionError(
            "a generator can't run twice, because its caller receives each item as it is"
            " produced: use speculate=True only for functions that return",
            option="speculate",
        )

    def resource_request(self) -> dict[str, int]:
        """Return the task's nonzero resource amounts, in units of 1/10000."""
        return _request(self.num_cpus, self.num_gpus, self.memory, self.resources)

    @property
    def calls_max(self) -> int:
        """The number of calls after which a worker exits; 0 for never."""
        return int(holds_devices(self)) if self.max_calls is None else self.max_calls

    @property
    def env_vars(self) -> dict[str, str]:
        return dict((self.runtime_env or {}).get("env_vars", {}))


@_loads_older_pickles
@dataclass(frozen=True, slots=True)
class ActorOptions(_PlacedOptions):
    """The options of an actor class.

    Use `restarts` for the effective limit, which depends on both `max_restarts` and `recovery`.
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
    isolation: Literal["process", "shared"]
    writable: bool
    checkpoint_every: int | None
    survives: str | None
    durable: str | bool | None
    restart_policy: RestartPolicy | None

    def spec(
        self,
        class_name: str,
        methods: Mapping[str, MethodSpec],
        *,
        is_async: bool,
        namespace: str,
        env_vars: dict[str, str],
        where: list[Any] | None = None,
    ) -> ActorSpec:
        """Return the spec of an actor with these options. `namespace` is the job's."""
        return ActorSpec(
            class_name=class_name,
            methods=methods,
            is_async=is_async,
            name=self.name,
            namespace=self.namespace or namespace,
            detached=self.lifetime == "detached",
            env_vars=env_vars,
            where=where,
            resources=self.resource_request(),
            placement=self.placement_request(),
            auto_resources=self.auto_resources,
            isolation=self.isolation,
            recovery=self.recovery,
            survives=self.survives,
            checkpoint_every=self.checkpoint_every,
            max_restarts=self.restarts,
            max_concurrency=self.max_concurrency or default_concurrency(is_async),
            has_max_concurrency=bool(self.max_concurrency),
            concurrency_groups=dict(self.concurrency_groups or {}),
            max_pending_calls=self.max_pending_calls,
            writable=self.writable,
        )

    def resource_request(self) -> dict[str, int]:
        """Return the nonzero amounts that the actor reserves for its lifetime, in units of 1/10000.

        As in Ray, an actor that requests a resource other than memory, but no CPU, reserves one
        CPU.
        """
        has_other_resources = bool(self.num_gpus or self.resources)
        cpus = self.num_cpus if self.num_cpus is not None else int(has_other_resources)
        return _request(cpus, self.num_gpus, self.memory, self.resources)

    def placement_request(self) -> dict[str, int]:
        """Return the nonzero amounts that must be free to place the actor, in units of 1/10000.

        An actor without num_cpus needs a free CPU, so that such actors do not flood a node. Shared
        actors are meant to be small and numerous, and are exempt.
        """
        request = self.resource_request()
        if self.num_cpus is None and self.isolation == "process":
            request.setdefault(CPU, RESOURCE_UNITS)
        return request

    @property
    def restarts(self) -> int:
        """The number of times that the actor may be restarted; -1 for no limit."""
        policy = self.restart_policy
        if policy is not None and (policy.window is None or policy.max_restarts == 0):
            limits = (policy.max_restarts, self.max_restarts)
            return min((each for each in limits if each is not None and each >= 0), default=-1)
        if self.max_restarts is not None:
            return self.max_restarts
        return 0 if self.recovery in (None, "none") and policy is None else -1

    @property
    def env_vars(self) -> dict[str, str]:
        return dict((self.runtime_env or {}).get("env_vars", {}))

    def _check_consistency(self) -> None:
        _PlacedOptions._check_consistency(self)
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
        self._check_restart_policy()
        self._check_journaled()
        if self.isolation == "shared" and self.constraints is not None:
            raise OptionError(
                'isolation="shared" puts the actor into an existing process, so it can\'t'
                ' be placed: use isolation="process"',
                option="label_selector" if self.label_selector else "scheduling_strategy",
            )
        if self.isolation == "shared" and self.auto_resources:
            raise OptionError(
                '"auto" measures the usage of a process, and isolation="shared" shares the'
                ' process with other actors: use isolation="process", or name an amount',
                option="memory" if self.memory == AUTO else "num_cpus",
            )
        if self.isolation == "shared" and (self.num_gpus or self.runtime_env):
            option = "num_gpus" if self.num_gpus else "runtime_env"
            raise OptionError(
                f'{option} sets the environment of a process, and isolation="shared" shares the '
                'process with other actors: use isolation="process"',
                option=option,
            )

    def _check_restart_policy(self) -> None:
        if self.restart_policy is None:
            return
        if not self.restart_policy.max_restarts:
            conflict = "" if self.recovery in (None, "none") else f'recovery="{self.recovery}"'
        elif self.recovery == "none":
            conflict = 'recovery="none"'
        else:
            conflict = "max_restarts=0" if self.max_restarts == 0 else ""
        if conflict:
            raise OptionError(
                f"{conflict} contradicts RestartPolicy(max_restarts="
                f"{self.restart_policy.max_restarts}): drop one of them",
                option="restart_policy",
            )

    def _check_journaled(self) -> None:
        """Raise OptionError for options that need a journal, or that rule one out."""
        if self.recovery not in JOURNALED:
            for option in ("checkpoint_every", "survives", "durable"):
                if getattr(self, option) is not None:
                    raise OptionError(f'{option} needs recovery="replay" or "state"', option=option)
            return
        name = f'recovery="{self.recovery}"'
        if (self.max_concurrency or 1) > 1 or self.concurrency_groups:
            raise OptionError(
                f"{name} restores the effect of calls that ran one after the other, so it"
                " can't be combined with max_concurrency or concurrency_groups",
                option="recovery",
            )
        if self.durable and self.recovery == "state" and (self.checkpoint_every or 1) > 1:
            raise OptionError(
                'durable loses no answered call, so recovery="state" must checkpoint after each',
                option="checkpoint_every",
            )
        if isinstance(self.durable, str) and self.survives == "node":
            raise OptionError(
                'a directory has one copy of the journal: use durable=True with survives="node"',
                option="survives",
            )

    def check_durable(self) -> None:
        """Raise OptionError if a durable actor can't be created. A decorator need not name it."""
        if self.durable and self.name is None:
            raise OptionError("a durable actor is found by its name: give it one", option="name")
        if self.durable is True and self.lifetime != "detached":
            raise OptionError(
                'durable=True is for actors with lifetime="detached". For an actor that ends with'
                " its program, use durable=DIRECTORY",
                option="durable",
            )


@_loads_older_pickles
@dataclass(frozen=True, slots=True)
class MethodOptions(_Options):
    """The options of an actor's method, or of one call."""

    target: ClassVar[str] = "method"

    name: str | None
    num_returns: NumReturns | None
    generator_backlog: int
    retry_exceptions: bool | tuple[type[BaseException], ...]
    max_task_retries: int | None
    concurrency_group: str | None
    timeout: float | None
    after: float | None
    every: float | None
    batch_size: int | None
    batch_wait: float | None
    stall_timeout: float | None
    any_attempt: bool | None
    may_block: bool | None
    read_only: bool | None
    deduplicate: bool | None
    request_id: str | None

    def _check_consistency(self) -> None:
        if self.read_only and self.batch_size is not None:
            raise OptionError(
                "read_only=True contradicts batch_size: each such call runs on its own copy",
                option="read_only",
            )
        if self.may_block is False and self.batch_size is not None:
            raise OptionError(
                "may_block=False contradicts batch_size: a batch may wait to fill",
                option="may_block",
            )
        if self.batch_wait is not None and self.batch_size is None:
            raise OptionError("batch_wait needs batch_size", option="batch_wait")

    def refuse(self, names: tuple[str, ...], advice: str) -> None:
        """Raise OptionError if one of these options is set."""
        for name in names:
            if getattr(self, name) is not None:
                raise OptionError(f"{name} {advice}", option=name)


def _find(name: str, target: str) -> Option:
    """Return an option's row, or raise an OptionError that suggests the closest name."""
    option = OPTIONS.get(name)
    if option is not None and target in option.defaults:
        return option
    if option is not None:
        targets = " and ".join(f"{each}s" for each in option.defaults)
        raise OptionError(f"{name} is an option of {targets}, not of {target}s", option=name)
    import difflib

    known = [row.name for row in OPTIONS.values() if target in row.defaults]
    suggestions = difflib.get_close_matches(name, known, n=1)
    advice = (
        f"did you mean {suggestions[0]}?"
        if suggestions
        else f"there are {', '.join(sorted(known))}"
    )
    raise OptionError(f"{name!r} is not an option of {target}s: {advice}", option=name)


def _validated(option: Option, cls: type[_Options], value: Any) -> Any:
    """Validate a value, and return it in the form that the record stores."""
    try:
        checked = option.check(option.name, value)
    except WrongValueError as wrong:
        # reprlib copes with values that are huge or whose repr() raises.
        shown = reprlib.repr(value)
        context = f"{cls.target} option {option.name}={shown}"
        if option.name == "runtime_env":
            raise env_options.setup_error(context, wrong) from None
        kind = OptionTypeError if isinstance(wrong, WrongTypeError) else OptionError
        raise kind(f"{context}: {wrong}", option=option.name) from None
    # The limit applies to the size of the value itself, and not to an amount that it states.
    check_option_size(f"{cls.target} option {option.name}", size_of(checked))
    return checked


def holds_devices(options: TaskOptions | ActorOptions) -> bool:
    """Return whether a task or an actor requests GPUs or other devices."""
    return bool(options.num_gpus) or any(map((options.resources or {}).get, DEVICE_RESOURCES))


def _request(
    num_cpus: float | str,
    num_gpus: float,
    memory: float | str,
    resources: Mapping[str, float] | None,
) -> dict[str, int]:
    """Return the nonzero amounts in units, by resource. "auto" starts at 1 CPU and no memory."""
    first_cpus = 1 if isinstance(num_cpus, str) else num_cpus
    first_memory = 0 if isinstance(memory, str) else memory
    amounts = {CPU: first_cpus, GPU: num_gpus, MEMORY: first_memory, **(resources or {})}
    return {name: to_units(amount) for name, amount in amounts.items() if amount}
