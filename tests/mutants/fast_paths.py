"""Mutants of the fast paths for streams of tasks and calls."""

from tests.mutants.fault import Fault

_MAILBOX = "tests/property/test_mailbox_machine.py"
_VALUES = "tests/actors/test_values.py"
_NAMES = "tests/cluster/test_task_names.py::"
_GROUPS = "tests/multinode/test_placement_groups.py::"


SHORT_WAYS = (
    Fault(
        "fast path: a prefetch of extents overtakes a blocked allocation",
        "zray/client/requests.py",
        "self.prefetches[:] if all(each.is_prefetch for each in self.in_flight[:]) else []",
        "self.prefetches[:]",
        "tests/zray/client/test_buffer_pool.py",
    ),
    Fault(
        "fast path: short tasks with large arguments spill back",
        "brokers/scheduling/spillback.py",
        "task_class.min_us >= _TINY_TASK_US * cost_factor",
        "task_class.min_us >= _TINY_TASK_US",
        "tests/brokers/scheduling/test_spillback.py",
    ),
    Fault(
        "mailbox: a call is not recorded as started",
        "actors/methods/dispatcher.py",
        "started[instance.slots[taken.client]] = taken.number",
        "pass",
        "tests/actors/methods/test_dispatcher.py",
    ),
    Fault(
        "mailbox: a duplicate call runs again",
        "actors/methods/mailbox.py",
        "elif number > self.last_numbers",
        "elif number >= self.last_numbers",
        _MAILBOX,
    ),
    Fault(
        "mailbox: a cancelled call runs",
        "actors/methods/mailbox.py",
        "may_skip = call.is_cancelled or call.deadline or call.stamp or callers.early_cancels",
        "may_skip = call.deadline",
        _MAILBOX,
    ),
    Fault(
        "fast path: pinned weights are read from their old place after a spill",
        "actors/values.py",
        "self.pin_thread\n            and known\n            and known[0] == _STORED\n        ):",
        "self.pin_thread and known\n        ):",
        _VALUES,
    ),
    Fault(
        "fast path: weights are released while calls use them",
        "actors/values.py",
        "            self.pinned[stored_id] = True\n            if part is None:",
        "            if part is None:",
        _VALUES,
    ),
    Fault(
        "fast path: all tasks of a batch run under the first one's name",
        "actors/tasks/task_executor.py",
        "step_max = 1 if work.task_class.has_names else _STEP_MAX",
        "step_max = _STEP_MAX",
        "tests/whitebox/cluster/test_task_names.py::"
        "test_thousands_of_task_names_share_one_task_class",
    ),
    Fault(
        "fast path: a named task has two events",
        "brokers/scheduling/state.py",
        "None if work.task_class.has_names else work.task_class.name",
        "work.task_class.name",
        _NAMES + "test_each_named_task_has_one_event_and_its_lineage",
    ),
    Fault(
        "fast path: the node ignores the names of tasks",
        "brokers/scheduling/types.py",
        "        if not self.task_class.has_names:\n",
        "        if True:\n",
        _NAMES + "test_waiting_tasks_are_listed_explained_and_cancelled_by_name",
    ),
    Fault(
        "fast path: an actor class caches a variant by its strategy's identity",
        "zray/actor/__init__.py",
        "if not isinstance(variant._options.scheduling_strategy, str):",
        "if False:",
        _GROUPS + "test_a_strategy_that_is_changed_and_used_again_counts_with_its_new_value",
    ),
    Fault(
        "fast path: a function's cached variant outlasts a change of its strategy",
        "zray/remote_function.py",
        "variant if current == variant._strategy_key else None",
        "variant",
        _GROUPS + "test_a_changed_strategy_does_not_replace_another_with_its_old_value",
    ),
)
