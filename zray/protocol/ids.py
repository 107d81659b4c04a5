"""The ids of nodes, processes, tasks, objects and actors.

A process id has 8 bytes: the 4 random bytes of its node and 4 of its own. The id of a task, object
or actor is the id of the process that created it, followed by a 64-bit number from that process's
counter. A new id therefore needs no round trip, cannot collide, and identifies its owner node.

An object number is ``return index << 40 | task number (40 bits)``. The first return value of a task
has the task's own number, so a batch of tasks is a range of numbers.

An id holds the number as it is while the index has 23 bits. A later item of a generator takes the
bits that its task number leaves unused: its id has a 1 bit, the width of the task number (5 bits),
the index beyond 2**23, and the task number.
"""

from collections.abc import Mapping

from zray.errors import UserError

from . import knobs

PROCESS_ID_BYTES = 8
NODE_PREFIX_BYTES = 4
OBJECT_ID_BYTES = 16
GROUP_ID_BYTES = 16
TASK_NUMBER_BITS = 40
_INDEX_BYTES = 3
_WIDE, _WIDE_BITS, _WIDTH_MIN = 1 << 63, 58, 9
"""The flag of such an id, its bits for the index and the task number, and the least width."""
TASK_NUMBER_MAX = knobs.raises((1 << TASK_NUMBER_BITS) - 1)
"""The number of tasks, calls and objects that one process can create. Further ones raise
UserError."""
RETURN_INDEX_MAX = knobs.raises((1 << 23) - 1)
"""The largest num_returns, and the items that any generator can yield as objects. If its caller had
made fewer than 2**n calls before, it can yield 2**(58 - n) more. A later item raises UserError if
it is too large for a message, or if its ref is passed on."""
JOB_VARIABLE = "ZRAY_JOB_ID"
"""The environment variable with a worker's job: the id of the driver in hex."""
OWNER_VARIABLE = "ZRAY_OWNER_ID"
"""The environment variable with the owner's id in hex, if a worker's work outlives the driver."""
CODE_VARIABLE = "ZRAY_CODE_KEY"
"""The environment variable that keeps a reloaded actor out of the workers with other code."""
WORKER_VARIABLE = "ZRAY_WORKER_ID"
"""An environment variable that a worker's subprocesses inherit, and that identifies them."""
NODE_VARIABLE = "ZRAY_PARENT_NODE"
"""The environment variable with the directory of the node that a process runs under."""

ProcessId = bytes
ObjectId = bytes
ActorId = bytes
NodeId = bytes
_NODE_SUFFIX = bytes(PROCESS_ID_BYTES - NODE_PREFIX_BYTES)


def node_id(prefix: bytes) -> NodeId:
    """Return the id of the node whose process ids begin with this prefix."""
    return prefix + bytes(PROCESS_ID_BYTES - NODE_PREFIX_BYTES)


def node_of(any_id: bytes) -> NodeId:
    """Return the owner node of a process, object or actor. A node id maps to itself."""
    return any_id[:NODE_PREFIX_BYTES] + _NODE_SUFFIX


def process_id(node: NodeId, suffix: bytes) -> ProcessId:
    """Return the id of a process of a node.

    Args:
        suffix: 4 bytes, not all zero, that are unique within the node.
    """
    return node[:NODE_PREFIX_BYTES] + suffix


def worker_id(node: NodeId, count: int) -> ProcessId:
    """Return the id of the ``count``-th worker of a node, starting at 1.

    Workers are counted because 4 random bytes would collide among 100,000 workers.
    """
    return process_id(node, count.to_bytes(PROCESS_ID_BYTES - NODE_PREFIX_BYTES, "big"))


def external_process_id(node: NodeId, random: bytes) -> ProcessId:
    """Return the id of a process that the node did not start, given 4 random bytes.

    The top bit is set, so the id cannot collide with a worker's.
    """
    return process_id(node, bytes((random[0] | 0x80, *random[1:])))


def is_external_process(process: ProcessId) -> bool:
    """Return whether the process is a driver or another process that the node did not start."""
    return bool(process[NODE_PREFIX_BYTES] & 0x80)


def owner_in(env_vars: Mapping[str, str]) -> bytes:
    """Return the process or actor with which the work of this environment ends, or b""."""
    return bytes.fromhex(env_vars.get(OWNER_VARIABLE) or env_vars.get(JOB_VARIABLE, ""))


def object_id(process: ProcessId, number: int) -> ObjectId:
    """Return the 16-byte id of an object, given its owner and its object number."""
    try:
        return process + number.to_bytes(8, "big", signed=True)
    except OverflowError:
        return process + _widened(number).to_bytes(8, "big")


def _widened(number: int) -> int:
    task, beyond = task_number_of(number), (number - _WIDE) >> TASK_NUMBER_BITS
    width = max(_WIDTH_MIN, task.bit_length())
    if beyond >> (_WIDE_BITS - width):
        knobs.reached("RETURN_INDEX_MAX")
        raise UserError(
            f"item {number >> TASK_NUMBER_BITS} of a generator cannot be an object, because its ids"
            " are used up: end the generator before that, and call it again"
        )
    return _WIDE | (width - _WIDTH_MIN) << _WIDE_BITS | beyond << width | task


def owner_of(any_id: ObjectId) -> ProcessId:
    """Return the process that created this object or actor."""
    return any_id[:PROCESS_ID_BYTES]


def number_of(any_id: ObjectId) -> int:
    """Return the number of this object or actor within its owner."""
    number = int.from_bytes(any_id[PROCESS_ID_BYTES:], "big")
    if number < _WIDE:
        return number
    extra_width, rest = divmod(number - _WIDE, 1 << _WIDE_BITS)
    beyond, task = divmod(rest, 1 << (_WIDTH_MIN + extra_width))
    return _WIDE + (beyond << TASK_NUMBER_BITS) + task


def return_number(task_number: int, index: int) -> int:
    """Return the object number of return ``index`` (0 is the first) of a task."""
    return index << TASK_NUMBER_BITS | task_number


def task_number_of(number: int) -> int:
    """Return the number of the task that produces object ``number``."""
    return number & TASK_NUMBER_MAX


def task_of(return_id: ObjectId) -> ObjectId:
    """Return the id of the task that produces an object: that of its first return value."""
    if return_id[PROCESS_ID_BYTES] & 0x80:
        return object_id(owner_of(return_id), task_number_of(number_of(return_id)))
    task_number_at = PROCESS_ID_BYTES + _INDEX_BYTES
    return return_id[:PROCESS_ID_BYTES] + bytes(_INDEX_BYTES) + return_id[task_number_at:]
