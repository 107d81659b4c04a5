"""The error of a cancelled task or call.

The error contains the task id because it propagates to dependent tasks and to their callers.
"""

from zray.errors import TaskCancelledError
from zray.protocol.ids import ProcessId, object_id


def task_cancelled(
    summary: str, process: ProcessId, number: int, *, had_begun: bool = False
) -> TaskCancelledError:
    """Return the error for task or call ``number`` of a process, with ``summary`` as its text."""
    task_id = object_id(process, number).hex()
    text = f"{summary} (task_id {task_id})"
    return TaskCancelledError(text, task_id=task_id, had_begun=had_begun)
