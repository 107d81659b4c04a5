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
        "plain-python: a Pool forgets changes in place",
        "zray/util/worker_globals.py",
        "if scanner.digest(value) != last.digests[name]:",
        "if False:",
        "tests/cluster/test_lasting_globals.py -k standard_library",
    ),
    Fault(
        "plain-python: a Pool ignores the edit of a mapped function",
        "zray/util/worker_globals.py",
        "in self._functions.items()",
        "in ()",
        "tests/cluster/test_lasting_globals.py -k edited_function",
    ),
    Fault(
        "plain-python: a Pool shares a global without its aliases",
        "zray/util/worker_globals.py",
        "each.isdisjoint(tied_to_function)",
        "True",
        "tests/cluster/test_lasting_globals.py -k keeps_its_aliases",
    ),
    Fault(
        "plain-python: a Pool parts two globals that share an object",
        "zray/util/worker_globals.py",
        "groups |= dict.fromkeys(merged, merged)",
        "pass",
        "tests/cluster/test_lasting_globals.py -k keeps_its_aliases",
    ),
    Fault(
        "plain-python: a function in a shared global misses an assignment",
        "zray/util/worker_globals.py",
        "digest.code and self._may_assign_globals",
        "False",
        "tests/cluster/test_lasting_globals.py -k keeps_its_aliases",
    ),
    Fault(
        "plain-python: a Pool shares the hidden state of an edited function",
        "zray/util/worker_globals.py",
        "is_edited or own_name in other.users[name]",
        "is_edited",
        "tests/cluster/test_lasting_globals.py -k keeps_its_aliases",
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
        "(had_tasks or hasattr(",
        "(hasattr(",
        "tests/cluster/test_upgrade_background.py -k an_eviction",
    ),
)
