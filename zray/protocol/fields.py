"""The types of message fields, with the constraints that the decoder checks.

To a type checker, each id is the same type as its namesake in ids.py.
"""

from typing import Annotated

from msgspec import Meta

from . import knobs
from .attempts import ATTEMPT_ID_BYTES
from .ids import GROUP_ID_BYTES, OBJECT_ID_BYTES, PROCESS_ID_BYTES, TASK_NUMBER_MAX
from .units import RESOURCE_UNITS_MAX

COUNT_BOUND = 1 << 62
"""Integers stay below this, so that sums of them fit a header."""
LABELS_MAX = knobs.raises(264)
"""The number of labels of a node, with 8 reserved for zray. A node with more does not start."""

Count = Annotated[int, Meta(ge=0, lt=COUNT_BOUND)]
Positive = Annotated[int, Meta(gt=0, lt=COUNT_BOUND)]
CountOrMinusOne = Annotated[int, Meta(ge=-1, lt=COUNT_BOUND)]
Integer = Annotated[int, Meta(gt=-COUNT_BOUND, lt=COUNT_BOUND)]
TaskNumber = Annotated[int, Meta(ge=0, le=TASK_NUMBER_MAX)]
Seconds = Annotated[float, Meta(ge=0, lt=COUNT_BOUND)]
"""A duration, or a time on the sender's clock."""

ProcessId = Annotated[bytes, Meta(min_length=PROCESS_ID_BYTES, max_length=PROCESS_ID_BYTES)]
NodeId = ProcessId
ObjectId = Annotated[bytes, Meta(min_length=OBJECT_ID_BYTES, max_length=OBJECT_ID_BYTES)]
ActorId = ObjectId
CallerId = Annotated[bytes, Meta(min_length=PROCESS_ID_BYTES, max_length=OBJECT_ID_BYTES)]
"""The id of a process or of an actor."""
AttemptId = Annotated[bytes, Meta(max_length=ATTEMPT_ID_BYTES)]
"""It is empty for a value that only one process can have stored."""
GroupId = Annotated[bytes, Meta(min_length=GROUP_ID_BYTES, max_length=GROUP_ID_BYTES)]
JobId = Annotated[str, Meta(pattern=r"\A[0-9a-f]{16}\Z")]
"""The id of the job's driver in hex."""

Amounts = dict[str, Annotated[int, Meta(ge=0, le=RESOURCE_UNITS_MAX)]]
"""The units of each resource."""
CodeId = Annotated[bytes, Meta(min_length=16, max_length=16)]
"""The hash of an entry of the function table."""
