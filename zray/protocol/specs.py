"""The specs of remote functions, actors and actor methods.

Specs appear in messages, lineage logs, journals and the GCS. TaskSpec and MethodSpec are packed as
msgpack arrays, so a new field goes at the end and needs a default: ``TaskSpec(*row)`` then reads
the shorter rows of older releases. ActorSpec is packed as a map.
"""

import re
import zlib
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict

from msgspec import Meta, Struct, field

from zray.errors import OptionError

from .codec import Row, convert
from .fields import Amounts, Count, GroupId, Integer, ObjectId, Seconds
from .ids import PROCESS_ID_BYTES
from .labels import parse_selector
from .limits import BUNDLES_MAX, UPGRADE_DRAIN_S

BRIDGES_NAMESPACE = "zray-bridges"
"""The namespace of the served objects that subscribe to topics for a gateway."""
GATEWAYS_NAMESPACE = "zray-gateways"
"""The namespace in which each gateway serves an object under its id."""
GROUP_CLASS_PREFIX = "ActorGroup["
"""The start of the class name of a group's coordinator. No class statement can produce it."""


class TaskSpec(NamedTuple):
    """A remote function with its options. All tasks of a batch share one spec."""

    function_id: bytes
    name: str
    resources: Amounts
    returns: int
    """The number of return values; -1 for a streaming generator."""
    max_retries: int
    retry_types: bytes | None = None
    """The pickled exception classes of retry_exceptions."""
    generator_backlog: int = 0
    env_vars: Mapping[str, str] = {}
    max_calls: int = 0
    where: list[Any] | None = None
    """The placement constraints, as zray/options/placement.py writes them."""
    writable: bool = False
    speculate: bool = False
    auto_resources: Sequence[str] = ()
    """The resources whose amounts the node estimates from earlier runs."""
    has_task_names: bool = False
    """Whether the argument record of each task carries a name that replaces ``name``."""


class MethodSpec(NamedTuple):
    """An actor method with its options, as every handle carries it."""

    returns: int
    max_retries: int
    concurrency_group: str
    parameters: str = "*_ **__"
    """The signature, as zray/client/method_signature.py has it. The default accepts any call."""
    timeout_s: float | None = None


def is_anonymous(namespace: str) -> bool:
    """Return whether a namespace is that of a job which named none. Each run has a new one."""
    return re.fullmatch(r"job-[0-9a-f]{16}", namespace) is not None


class DurableSpec(NamedTuple):
    """The identity of a durable actor, which outlives its id, and the place of its files."""

    directory: str
    """Empty for durable=True, whose journal is in the node's data directory."""
    namespace: str
    name: str
    token: str
    """The directory's random id. Another machine may have another directory of the same name."""
    stored_namespace: str | None = None
    """The other default namespace, if the directory has the actor's state under that one."""

    @property
    def stable_namespace(self) -> str:
        """The namespace, or "" for that of a job which named none. Each run has a new one."""
        if self.stored_namespace is not None:
            return self.stored_namespace
        return "" if is_anonymous(self.namespace) and self.directory else self.namespace

    @property
    def identity(self) -> bytes:
        """A value that is equal for all actors that have had or will have this state."""
        return ascii((self.token, self.stable_namespace, self.name)).encode()

    @property
    def hash_seed(self) -> str:
        """The PYTHONHASHSEED with which sets have the same order in every replay."""
        return str(zlib.crc32(self.token.encode(), 1))


def default_concurrency(is_async: bool) -> int:
    """Return the max_concurrency of an actor that has not set that option."""
    return 1000 if is_async else 1


class UpgradeSpec(NamedTuple):
    """The class that zray.upgrade() moves an actor to."""

    class_id: bytes
    class_name: str
    methods: Any
    """The rows of MethodSpec by name."""
    request: bytes
    """The random id of one call of zray.upgrade()."""
    script_modules: Sequence[str] | None = None
    """A row of ScriptModules with the caller's current source files."""
    is_async: bool | None = None
    """Whether the class has async methods. It is None in the rows of release 0.3."""
    drain_timeout_s: float = UPGRADE_DRAIN_S
    """How long the upgrade waits for one of the running calls to finish."""

    def with_concurrency(self, old: "ActorSpec") -> "ActorSpec":
        """Return the spec with the executor that this class needs. A journal keeps it serial."""
        if self.is_async in (None, old["async"]) or old.get("recovery") in ("replay", "state"):
            return old
        limit = old["concurrency"]
        if not old.get("has_max_concurrency") and limit == default_concurrency(old["async"]):
            limit = default_concurrency(not old["async"])
        new = old.copy()
        new["async"] = not old["async"]
        new["concurrency"] = limit
        return new

    def applied_to(self, old: "ActorSpec") -> "ActorSpec":
        """Return the spec of an actor that runs this class."""
        new = self.with_concurrency(old).copy()
        new["class"] = self.class_name
        new["methods"] = self.methods
        if self.script_modules is not None:
            new["script_modules"] = self.script_modules
        return new


NEW, REPLAY, ROLLBACK = "new", "replay", "rollback"
WORKER_DIED = "its worker died during the upgrade"


class CodeChange(NamedTuple):
    """The code that an actor's next incarnation loads (actors/methods/code_changes.py)."""

    process_key: str = ""
    """The actor's worker runs nothing but actors with this key."""
    stage: str = NEW
    upgrade: Sequence[Any] | None = None
    """A row of UpgradeSpec, for the latest upgrade."""
    revision: int = 0
    """The journal's revision after that upgrade."""
    failure: str = ""
    """The reason why that upgrade has failed."""
    is_pending: bool = False
    """Whether no incarnation has reported the result of that upgrade yet."""
    handover: bytes = b""
    """The checkpoint of an actor without a journal, while the upgrade is pending."""

    def finished(self, failure: str) -> "CodeChange":
        return self._replace(failure=failure, is_pending=False, handover=b"")

    def interrupted(self) -> "CodeChange":
        """Return the change after a crash. The new code may be its cause, so an upgrade fails."""
        if not self.is_pending or self.stage == ROLLBACK:
            return self
        failure, key = WORKER_DIED, f"{self.process_key}-{ROLLBACK}"
        return self._replace(process_key=key, stage=ROLLBACK, failure=failure)


class RestartSpec(NamedTuple):
    """An actor's RestartPolicy."""

    max_restarts: int
    window_s: float | None
    backoff_min_s: float
    backoff_max_s: float
    crash_classes: bytes
    """The pickled exception classes that count as a crash, or b"". Only workers load it."""


HandleSpec = TypedDict(
    "HandleSpec",
    {
        "class": str,
        "isolation": str,
        "recovery": NotRequired[str | None],
        "async": bool,
        "concurrency": int,
        "methods": Mapping[str, Sequence[Any]],  # Rows of MethodSpec.
        "pending": int,  # max_pending_calls.
        "durable": NotRequired[Sequence[Any] | None],  # A row of DurableSpec.
        "data_only": NotRequired[bool],
    },
)
"""The part of ActorSpec that a handle needs, and that the GCS stores with the actor's name. The
functional form allows the keys "class" and "async"."""


class ActorSpec(HandleSpec):
    """The options of one actor, from ActorOptions.spec(). The keys are a stored format."""

    name: str | None
    namespace: str
    detached: bool
    resources: dict[str, int]  # Held for the actor's lifetime.
    placement: dict[str, int]  # Must be free for the actor to start.
    where: list[Any] | None
    env: dict[str, str]
    restarts: int
    restart_policy: NotRequired[Sequence[Any]]  # A row of RestartSpec.
    groups: dict[str, int]
    has_max_concurrency: NotRequired[bool]  # The option was set, so an upgrade keeps its value.
    writable: bool
    checkpoint_every: NotRequired[int | None]
    survives: NotRequired[str | None]
    script_modules: NotRequired[Sequence[str]]  # As UpgradeSpec has it, after an upgrade.
    learns: NotRequired[Sequence[str]]  # As TaskSpec.auto_resources.
    keeps_references: NotRequired[bool]  # Across a restart, as if it had a journal.
    pins: NotRequired[list[bytes]]  # The objects that the node holds for the constructor.
    creator: NotRequired[bytes]  # The actor that creates this one; the node removes it.
    gpus: NotRequired[list[str]]  # Added by the node that starts the actor.
    load_failures: NotRequired[int]  # The incarnations that a node could not load.
    reloads: NotRequired[int]  # The incarnations that a change of code has ended.
    code_change: NotRequired[Sequence[Any]]  # A row of CodeChange.
    is_revived: NotRequired[bool]  # The node has created it again, from its journal.
    generation: NotRequired[int]  # Set by the owner node if it is in the journal catalog.
    has_journal: NotRequired[bool]  # Set by the owner node: a restart needs the journal.


# msgspec drops the unknown keys of a TypedDict, but a node must pass on and store all of them.
if TYPE_CHECKING:
    OpenActorSpec = ActorSpec
else:
    OpenActorSpec = dict[str, Any]

ScriptModulesRow = Annotated[Sequence[str], Meta(min_length=3, max_length=3)]


# -- what a node requires of a spec ----------------------------------------------------------------

_AutoResources = Annotated[list[Literal["CPU", "memory"]], Meta(max_length=2)]


class _Placement(Row, forbid_unknown_fields=True):
    """Placement constraints, as zray/options/placement.py writes them."""

    strategy: Literal["DEFAULT", "SPREAD"]
    node: bytes
    soft: bool
    selector: dict[str, str]
    group: tuple[GroupId, Annotated[int, Meta(ge=-1, lt=BUNDLES_MAX)], bool] | None = None
    soft_selector: dict[str, str] | None = None

    def __post_init__(self) -> None:
        if len(self.node) not in (0, PROCESS_ID_BYTES):
            raise ValueError("the placement has a malformed node id")
        try:
            parse_selector(self.selector)
            parse_selector(self.soft_selector or {})
        except OptionError as error:
            raise ValueError(str(error)) from None


class _ActorRequirements(Struct):
    """The keys of an ActorSpec on which a node's state machines rely."""

    class_name: str = field(name="class")
    name: str | None
    namespace: str | None
    restarts: Integer
    detached: bool
    isolation: Literal["process", "shared", "service"]
    env: dict[str, str]
    placement: Amounts
    resources: Amounts
    where: _Placement | None = None
    learns: _AutoResources = []
    pins: list[ObjectId] = []
    load_failures: Count = 0
    durable: DurableSpec | None = None
    restart_policy: tuple[Integer, Seconds | None, Seconds, Seconds, bytes] | None = None
    creator: ObjectId = b""
    data_only: bool = False

    def __post_init__(self) -> None:
        is_managed = self.restarts or self.detached or self.placement or self.resources
        if self.isolation == "service" and (is_managed or self.where is not None):
            raise ValueError("no node places or restarts an object that a program serves")


def check_actor_spec(spec: object) -> None:
    """Raise ValueError unless a node can place and restart an actor with this ActorSpec."""
    convert(spec, _ActorRequirements)


def check_task_spec(spec: TaskSpec) -> None:
    """Raise ValueError unless a node can place tasks with this spec."""
    if spec.where is not None:
        convert(spec.where, _Placement)
    if spec.auto_resources:
        convert(spec.auto_resources, _AutoResources)
