"""Mutants of the stop of background work, and of the declarations of a start hook."""

from tests.mutants.fault import Fault

_ONE_NODE = "tests/cluster/test_stop_hook.py::"
_PLANNED = "tests/multinode/test_stop_hook.py::test_a_planned_stop_loses_no_accepted_item[stop]"

STOPS = (
    Fault(
        "stops: an upgrade cancels the tasks of a class without the hook",
        "actors/methods/stop_hook.py",
        "        if work and stop.may_refuse:\n",
        "        if False:\n",
        _ONE_NODE + "test_an_upgrade_without_the_hook_is_refused_and_the_work_goes_on",
    ),
    Fault(
        "stops: a finished task is not committed",
        "actors/keyed/turn_runner.py",
        "            self._queue.add_own_turn(key, SAVE)\n",
        "            pass\n",
        _ONE_NODE + "test_a_key_commits_what_its_finished_work_has_changed",
    ),
    Fault(
        "stops: a finished thread is not committed",
        "actors/keyed/activations.py",
        "            self._fibers.scheduler.on_task_done(self._threads.pop(thread))\n",
        "            del self._threads[thread]\n",
        _ONE_NODE + "test_a_key_commits_what_its_finished_work_has_changed -k InThread",
    ),
    Fault(
        "stops: an exit skips the actors that workers have created",
        "zray/client/last_checkpoints.py",
        "                routes.append(route)\n",
        "",
        "tests/multinode/test_stop_hook.py -k a_worker_has_created",
    ),
    Fault(
        "stops: the work stays stopped after a stop that is called off",
        "actors/lifecycle/last_saves.py",
        "            if instance.restart is None or instance.ended:\n",
        "            if True:\n",
        "tests/whitebox/cluster/test_stops_called_off.py",
    ),
    Fault(
        "stops: a node stops before the background work",
        "brokers/actor_manager/quiescence.py",
        " and not any(each.has_work for each in self._replies.values())",
        "",
        _PLANNED,
    ),
    Fault(
        "stops: a stopped actor takes a call without its work",
        "actors/methods/dispatcher.py",
        "                    instance.restart()\n",
        "                    pass\n",
        _PLANNED,
    ),
    Fault(
        "stops: a crash before the commit counts against no call",
        "actors/keyed/turn_runner.py",
        "        if self._blame.in_thread or not turn.is_finished:\n",
        "        if True:\n",
        "tests/cluster/test_key_turns.py::"
        "test_a_crash_between_the_end_of_a_call_and_its_commit_counts_against_that_call",
    ),
)
