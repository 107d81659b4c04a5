"""The specs of remote functions, actors and actor methods.

Specs appear in messages, lineage logs, journals and the GCS. TaskSpec and MethodSpec are packed as
msgpack arrays, so a new field goes at the end and needs a default: ``TaskSpec(*row)`` then reads
the shorter rows of older releases. encode_actor() packs an ActorSpec and its Lifecycle as one map.
"""

import re
import zlib
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Annotated, Any, Literal, NamedTuple

from msgspec import Meta, Struct, msgpack, to_builtins
from msgspec.structs import astuple, replace

from zray.errors import OptionError

from . import knobs
from .addresses import DURABLE, HOLDER, Address
from .code_ids import ids_in_text
from .codec import Row, convert
from .fields import Amounts, Count, GroupId, Integer, ObjectId, Seconds
from .ids import PROCESS_ID_BYTES
from .labels import parse_selector
from .limits import BUNDLES_MAX, UPGRADE_DRAIN_S
from .method_names import REPEATABLE_METHODS
from .runtime_env import ScriptModules

BRIDGES_NAMESPACE = "zray-bridges"
"""The namespace of the served objects that subscribe to topics for a gateway."""
GATEWAYS_NAMESPACE = "zray-gateways"
"""The namespace in which each gateway serves an object under its id."""
GROUP_CLASS_PREFIX = "ActorGroup["
"""The start of the class name of a group's coordinator. No class statement can produce it."""
_ESCAPED = "hex:"
JOURNALED = ("replay", "state")
"""The values of `recovery` with which an actor keeps a journal."""
OLD_CHECKSUMS, ANY_ATTEMPT, FINGERPRINTS = False, True, 2
"""The kinds of checksums, and the values of TaskSpec.comparison.

A task that was submitted under cluster version 5 has OLD_CHECKSUMS. A worker computes no checksum
for such a task, so its attempts are not compared.
"""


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
    comparison: bool | int = OLD_CHECKSUMS
    """How its attempts are compared. The submitter decides, so that all of them do it alike."""


class MethodSpec(NamedTuple):
    """An actor method with its options, as every handle carries it."""

    returns: int
    max_retries: int
    concurrency_group: str
    parameters: str = "*_ **__"
    """The signature, as zray/client/method_signature.py has it. The default accepts any call."""
    timeout_s: float | None = None


def is_repeatable(methods: Mapping[str, MethodSpec], name: str) -> bool:
    """Return whether a method has been declared with deduplicate=False."""
    entry = methods.get(REPEATABLE_METHODS)
    return entry is not None and name in entry.parameters.split()


def is_anonymous(namespace: str) -> bool:
    """Return whether a namespace is that of a job which named none. Each run has a new one."""
    return re.fullmatch(r"job-[0-9a-f]{16}", namespace) is not None


def location_of(directory: str) -> str:
    """Return an absolute path in a form that messages can carry, even if it is not UTF-8."""
    try:
        directory.encode()
    except UnicodeEncodeError:
        return _ESCAPED + directory.encode(errors="surrogateescape").hex()
    return directory


class DurableSpec(NamedTuple):
    """The identity of a durable actor, which outlives its id, and the place of its files."""

    location: str
    """`directory` as location_of() writes it."""
    namespace: str
    name: str
    token: str
    """The directory's random id. Another machine may have another directory of the same name."""
    stored_namespace: str | None = None
    """The other default namespace, if the directory has the actor's state under that one."""

    @property
    def directory(self) -> str:
        """Empty for durable=True, whose journal is in the node's data directory."""
        if not self.location.startswith(_ESCAPED):
            return self.location
        return bytes.fromhex(self.location.removeprefix(_ESCAPED)).decode(errors="surrogateescape")

    @property
    def stable_namespace(self) -> str:
        """The namespace, or "" for that of a job which named none. Each run has a new one."""
        if self.stored_namespace is not None:
            return self.stored_namespace
        return "" if is_anonymous(self.namespace) and self.directory else self.namespace

    @property
    def address(self) -> Address:
        return Address(self.stable_namespace, self.name, self.token, DURABLE)

    @property
    def identity(self) -> bytes:
        return self.address.identity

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
    methods: Mapping[str, MethodSpec]
    request: bytes
    """The random id of one call of zray.upgrade()."""
    script_modules: ScriptModules | None = None
    """The caller's current source files."""
    is_async: bool | None = None
    """Whether the class has async methods. It is None in the rows of release 0.3."""
    drain_timeout_s: float = UPGRADE_DRAIN_S
    """How long the upgrade waits for one of the running calls to finish."""

    def with_concurrency(self, old: ActorSpec) -> ActorSpec:
        """Return the spec with the executor that this class needs. A journal keeps it serial."""
        if self.is_async in (None, old.is_async) or old.is_journaled:
            return old
        limit = old.max_concurrency
        if not old.has_max_concurrency and limit == default_concurrency(old.is_async):
            limit = default_concurrency(not old.is_async)
        return replace(old, is_async=not old.is_async, max_concurrency=limit)

    def applied_to(self, old: ActorSpec) -> ActorSpec:
        """Return the spec of an actor that runs this class."""
        new = replace(self.with_concurrency(old), class_name=self.class_name, methods=self.methods)
        return replace(new, script_modules=self.script_modules or old.script_modules)


NEW, REPLAY, ROLLBACK = "new", "replay", "rollback"
WORKER_DIED = "its worker died during the upgrade"


class CodeChange(NamedTuple):
    """The code that an actor's next incarnation loads (actors/methods/code_changes.py)."""

    process_key: str = ""
    """The actor's worker runs nothing but actors with this key."""
    stage: str = NEW
    upgrade: UpgradeSpec | None = None
    """The latest upgrade."""
    revision: int = 0
    """The journal's revision after that upgrade."""
    failure: str = ""
    """The reason why that upgrade has failed."""
    is_pending: bool = False
    """Whether no incarnation has reported the result of that upgrade yet."""
    handover: bytes = b""
    """The checkpoint of an actor without a journal, while the upgrade is pending."""

    def finished(self, failure: str) -> CodeChange:
        return self._replace(failure=failure, is_pending=False, handover=b"")

    def interrupted(self) -> CodeChange:
        """Return the change after a crash. The new code may be its cause, so an upgrade fails."""
        if not self.is_pending or self.stage == ROLLBACK:
            return self
        failure, key = WORKER_DIED, f"{self.process_key}-{ROLLBACK}"
        return self._replace(process_key=key, stage=ROLLBACK, failure=failure)


class RestartSpec(NamedTuple):
    """An actor's RestartPolicy."""

    max_restarts: Integer
    window_s: Seconds | None
    backoff_min_s: Seconds
    backoff_max_s: Seconds
    crash_classes: bytes
    """The pickled exception classes that count as a crash, or b"". Only workers load it."""


_AutoResources = Annotated[Sequence[Literal["CPU", "memory"]], Meta(max_length=2)]

_STORED_KEYS = {
    "class_name": "class",
    "is_async": "async",
    "max_concurrency": "concurrency",
    "max_pending_calls": "pending",
    "max_restarts": "restarts",
    "concurrency_groups": "groups",
    "env_vars": "env",
    "auto_resources": "learns",
}
"""The fields that are stored under another name. All keys are a stored format."""


class HandleSpec(Struct, frozen=True, omit_defaults=True, rename=_STORED_KEYS):
    """The part of ActorSpec that a handle needs, and that the GCS stores with the actor's name."""

    class_name: str = ""
    isolation: Literal["process", "shared", "service"] = "process"
    recovery: str | None = None
    is_async: bool = False
    max_concurrency: int = 1
    methods: Mapping[str, MethodSpec] = {}
    max_pending_calls: int = -1
    durable: DurableSpec | None = None
    data_only: bool = False
    address: Address | None = None  # That of a revivable actor. `durable` implies its own.
    ends_with_id: bool = False  # It has a name and a journal, but nothing revives it.

    def identity(self, actor: bytes) -> bytes:
        """Return the identity of the address of an actor with this spec, or else its id."""
        lasting = self.durable or self.address
        return actor if lasting is None else lasting.identity

    @property
    def is_journaled(self) -> bool:
        return self.recovery in JOURNALED

    @property
    def has_order(self) -> bool:
        """Whether the actor runs each caller's calls in order, within each concurrency group."""
        return not self.is_async and self.max_concurrency == 1


class Found(NamedTuple):
    """The live actor that has a name."""

    actor: bytes
    spec: HandleSpec

    def has(self, address: Address) -> bool:
        return address.kind == HOLDER or self.spec.identity(self.actor) == address.identity


class Resolution(NamedTuple):
    """The reply to RESOLVE."""

    found: Found | None
    """The holder of the address's name, which may have another address."""
    may_return: bool
    """False if the address has ended."""


class ActorSpec(HandleSpec, frozen=True):
    """The effective options of one actor. Only an upgrade or a revival changes them."""

    name: str | None = None
    namespace: str = ""
    detached: bool = False
    resources: Amounts = {}  # Held for the actor's lifetime.
    placement: Amounts = {}  # Must be free for the actor to start.
    env_vars: dict[str, str] = {}
    max_restarts: Integer = 0
    where: list[Any] | None = None  # As TaskSpec.where.
    auto_resources: _AutoResources = []
    restart_policy: RestartSpec | None = None
    concurrency_groups: dict[str, int] = {}
    has_max_concurrency: bool = False  # The option was set, so an upgrade keeps its value.
    writable: bool = False
    checkpoint_every: int | None = None
    survives: str | None = None
    script_modules: ScriptModules | None = None  # Those of an upgrade.
    keeps_references: bool = False  # Across a restart, as if it had a journal.
    pins: list[ObjectId] = []  # The objects that the node holds for the constructor.
    creator: ObjectId | None = None  # The actor that creates this one; the node removes it.
    init_summary: bytes = b""  # Of a durable actor's arguments, from cluster version 7.
    unknown: Mapping[str, Any] = {}  # The keys of other releases. It must be the last field.

    @property
    def is_lasting(self) -> bool:
        """Whether the actor is meant to outlive its owner node."""
        return self.detached or self.survives_node

    @property
    def survives_node(self) -> bool:
        """Whether its journal is replicated to a second node before replies are sent."""
        return self.survives == "node"


class Lifecycle(Struct, frozen=True, omit_defaults=True):
    """The state that nodes keep for an actor across its incarnations."""

    load_failures: Count = 0  # The incarnations that a node could not load.
    reloads: Count = 0  # The incarnations that a change of code has ended.
    code_change: CodeChange | None = None
    is_revived: bool = False  # The node has created it again, from its journal.
    generation: Count = 0  # Positive if the actor is in the journal catalog.
    has_journal: bool = False  # Replies may depend on the journal, so a restart needs it.


def code_of_actor(class_id: bytes, spec: ActorSpec, lifecycle: Lifecycle) -> set[bytes]:
    """Return the entries of the function table that an actor's next incarnation may load."""
    named, snapshots = {class_id}, [spec.script_modules]
    if (change := lifecycle.code_change) and change.upgrade and not change.failure:
        named.add(change.upgrade.class_id)
        snapshots.append(change.upgrade.script_modules)
    named.update(each.code_id for each in snapshots if each and each.digest)
    return named.union(*map(ids_in_text, spec.env_vars.values()))


# -- the stored form, and what a node requires of a spec -------------------------------------------

_SPEC_KEYS = ActorSpec.__struct_encode_fields__[:-1]
_KNOWN_KEYS = frozenset(_SPEC_KEYS + Lifecycle.__struct_encode_fields__)
_REQUIRED_KEYS = {
    *("class", "name", "namespace", "isolation", "detached", "restarts", "env"),
    *("placement", "resources"),
}
_SPARSE_KEYS = {
    *("durable", "data_only", "restart_policy", "has_max_concurrency", "script_modules"),
    *("keeps_references", "pins", "creator", "address", "ends_with_id", "init_summary"),
}
"""The keys of a spec that are stored only if they are set, as those of a Lifecycle are."""


def _to_map(keys: Sequence[str], spec: HandleSpec) -> dict[str, Any]:
    stored = dict(zip(keys, astuple(spec), strict=False))
    for key in _SPARSE_KEYS:
        if not stored.get(key, True):
            del stored[key]
    return stored


def encode_handle(spec: HandleSpec) -> dict[str, Any]:
    """Return the stored map of a spec's HandleSpec part. convert() decodes it."""
    return _to_map(HandleSpec.__struct_encode_fields__, spec)


def encode_actor(spec: ActorSpec, lifecycle: Lifecycle) -> dict[str, Any]:
    """Return the map in which an actor's spec and lifecycle are stored and sent to a node."""
    state = to_builtins(lifecycle, builtin_types=(bytes,))
    return {**_to_map(_SPEC_KEYS, spec), **state, **spec.unknown}


def decode_actor(stored: dict[str, Any]) -> tuple[ActorSpec, Lifecycle]:
    """Parse the map of any release. Raise ValueError if a value has the wrong type."""
    lifecycle = convert(stored, Lifecycle)
    if not _KNOWN_KEYS.issuperset(stored):
        stored = {**stored, "unknown": {k: v for k, v in stored.items() if k not in _KNOWN_KEYS}}
    return convert(stored, ActorSpec), lifecycle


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


def check_actor_spec(stored: dict[str, Any]) -> tuple[ActorSpec, Lifecycle]:
    """Do as decode_actor() does. Raise ValueError unless a node can place and restart the actor."""
    spec, lifecycle = decode_actor(stored)
    if missing := _REQUIRED_KEYS.difference(stored):
        raise ValueError(f"the actor's spec lacks the key {min(missing)!r}")
    if spec.where is not None:
        convert(spec.where, _Placement)
    is_managed = spec.max_restarts or spec.detached or spec.placement or spec.resources
    if spec.isolation == "service" and (is_managed or spec.where is not None):
        raise ValueError("no node places or restarts an object that a program serves")
    return spec, lifecycle


@lru_cache(maxsize=knobs.memoized(16))
def unpack_actor(packed: bytes) -> tuple[ActorSpec, Lifecycle]:
    """Decode and check a packed map. Programs create many actors with equal options."""
    return check_actor_spec(msgpack.decode(packed, type=dict[str, Any]))


def check_task_spec(spec: TaskSpec) -> None:
    """Raise ValueError unless a node can place tasks with this spec."""
    if spec.where is not None:
        convert(spec.where, _Placement)
    if spec.auto_resources:
        convert(spec.auto_resources, _AutoResources)
