"""Mutants that make the code of users behave differently than in plain Python."""

from tests.mutants.fault import Fault

PLAIN_PYTHON = (
    Fault(
        "plain-python: a worker unloads a function that its owner has",
        "actors/tasks/loaded_functions.py",
        "if oldest.uses:",
        "if False:",
        "tests/cluster/test_lasting_globals.py -k until_its_owner",
    ),
    Fault(
        "plain-python: a Pool ignores a change of the driver",
        "zray/util/global_log.py",
        "if digest.hash != sent.hash:",
        "if False:",
        "tests/cluster/test_lasting_globals.py -k change_of_the_driver",
    ),
    Fault(
        "plain-python: a Pool parts two globals that share an object",
        "zray/util/global_log.py",
        "memo = pickler.memo.copy()\n",
        "memo = pickler.memo = {}\n",
        "tests/cluster/test_lasting_globals.py -k keep_their_aliases",
    ),
    Fault(
        "plain-python: a new global of a Pool gets an outdated object",
        "zray/util/global_log.py",
        "self._check_shared(new, memo)",
        "pass",
        "tests/cluster/test_lasting_globals.py -k no_outdated_object",
    ),
    Fault(
        "plain-python: a failed entry stays in the memo of a Pool",
        "zray/util/global_log.py",
        "pickler.memo = memo",
        "pass",
        "tests/cluster/test_lasting_globals.py -k no_outdated_object",
    ),
    Fault(
        "plain-python: a ref's value replaces the class of an Executor",
        "zray/serialization/class_state.py",
        "if any(cls in classes for classes in _pinned):",
        "if False:",
        "tests/cluster/test_lasting_globals.py -k its_own_classes",
    ),
    Fault(
        "plain-python: a key's seed is not stored",
        "actors/keyed/turn_runner.py",
        "self._random.save(turn)",
        "pass",
        "tests/cluster/test_stored_generators.py",
    ),
    Fault(
        "plain-python: an old journal replays with the cached Gaussian",
        "actors/recovery/replay/replayer.py",
        "not logged.keeps_gaussian",
        "False",
        "tests/cluster/test_stored_generators.py -k fixture",
    ),
    Fault(
        "plain-python: a stored timer ignores a suspend",
        "actors/recovery/timer_table.py",
        "counts_suspend = True",
        "counts_suspend = False",
        "tests/cluster/test_suspend.py",
    ),
    Fault(
        "plain-python: a key's lookup blocks its shard",
        "zray/keyed_actors.py",
        "is_shard = True",
        "is_shard = False",
        "tests/cluster/test_plain_waits.py -k look_up",
    ),
    Fault(
        "plain-python: an eviction loses the work of a task",
        "actors/keyed/activations.py",
        "bool(had_work or self._has_end_hook)",
        "False",
        "tests/cluster/test_stop_hook.py -k an_eviction",
    ),
)
