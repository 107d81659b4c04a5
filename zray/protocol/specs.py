"""The specs of remote functions, actors and actor methods.

Specs appear in messages, lineage logs, journals and the GCS. TaskSpec and MethodSpec are packed as
msgpack arrays, so a new field goes at the end and needs a default: ``TaskSpec(*row)`` then reads
the shorter rows of older releases. ActorSpec is packed as a map.
"""

import re
import zlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, NotRequired, TypedDict

GROUP_CLASS_PREFIX = "ActorGroup["
"""The start of the class name of a group's coordinator. No class statement can produce it."""


class TaskSpec(NamedTuple):
    """A remote function with its options. All tasks of a batch share one spec."""

    function_id: bytes
    name: str
    resources: dict[str, int]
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


class DurableSpec(NamedTuple):
    """The identity of a durable actor, which outlives its id, and the place of its files."""

    directory: str
    """Empty for durable=True, whose journal is in the node's data directory."""
    namespace: str
    name: str
    token: str
    """The directory's random id. Another machine may have another directory of the same name."""

    @property
    def stable_namespace(self) -> str:
        """The namespace, or "" for that of a job which named none. Each run has a new one."""
        is_anonymous = re.fullmatch(r"job-[0-9a-f]{16}", self.namespace) is not None
        return "" if is_anonymous and self.directory else self.namespace

    @property
    def identity(self) -> bytes:
        """A value that is equal for all actors that have had or will have this state."""
        return ascii((self.token, self.stable_namespace, self.name)).encode()

    @property
    def hash_seed(self) -> str:
        """The PYTHONHASHSEED with which sets have the same order in every replay."""
        return str(zlib.crc32(self.token.encode(), 1))


class UpgradeSpec(NamedTuple):
    """The class that zray.upgrade() moves an actor to."""

    class_id: bytes
    class_name: str
    methods: Any
    """The rows of MethodSpec by name."""
    main_classes: dict[str, str]
    modules: list[str]
    """The user's importable modules that the class needs."""
    script_modules: Sequence[str] | None = None
    """A row of ScriptModules with the caller's current source files."""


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
        "durable": NotRequired[Sequence[str] | None],  # A row of DurableSpec.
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
    writable: bool
    checkpoint_every: NotRequired[int | None]
    survives: NotRequired[str | None]
    main_classes: NotRequired[dict[str, str]]  # See serialization/stored_code.py.
    script_modules: NotRequired[Sequence[str]]  # As UpgradeSpec has it, after an upgrade.
    learns: NotRequired[Sequence[str]]  # As TaskSpec.auto_resources.
    keeps_references: NotRequired[bool]  # Across a restart, as if it had a journal.
    pins: NotRequired[list[bytes]]  # The objects that the node holds for the constructor.
    creator: NotRequired[bytes]  # The actor that creates this one; the node removes it.
    gpus: NotRequired[list[str]]  # Added by the node that starts the actor.
    load_failures: NotRequired[int]  # The incarnations that a node could not load.
    is_revived: NotRequired[bool]  # The node has created it again, from its journal.
    generation: NotRequired[int]  # Set by the owner node if it is in the journal catalog.
    has_journal: NotRequired[bool]  # Set by the owner node: a restart needs the journal.
