"""Faults that mix two versions of a program's code, or two attempts of a task."""

from tests.mutants.fault import Fault

_MODEL = "tests/brokers/objects/test_attempts.py"
_LOST = "tests/multinode/test_attempts.py -k "
_RELOAD = "tests/cluster/test_reload.py -k "
_PYTHON = "tests/cluster/test_other_python.py -k "

VERSIONS = (
    Fault(
        "attempts: a borrower reads a value before its owner has it",
        "brokers/objects/attempts.py",
        "return entry.awaits_owner or entry.is_contested",
        "return entry.is_contested",
        "tests/cluster/test_attempts.py -k borrower",
    ),
    Fault(
        "attempts: a node sends a contested value",
        "brokers/objects/attempts.py",
        "entry.is_contested = bool(value.attempt and entry.set_aside)",
        "entry.is_contested = False",
        _MODEL,
    ),
    Fault(
        "attempts: a stream continues with the items of another attempt",
        "zray/session/generators.py",
        "and stream.checksum not in (0, item.before)",
        "and False",
        "tests/differential/test_differential.py -k seed1-nodes1",
    ),
    Fault(
        "attempts: a reconstruction replaces one of several results",
        "brokers/objects/reconstruction.py",
        "        if len(results) == 1:\n",
        "        if results:\n",
        "tests/differential/test_differential.py -k seed1-nodes3",
    ),
    Fault(
        "attempts: a checksum covers the ids in a pickle",
        "actors/fingerprints.py",
        "if type(value) not in blob.PLAIN:",
        "if False:",
        _LOST + "without_an_alarm",
    ),
    Fault(
        "attempts: a successor gets no checksums",
        "brokers/handlers/process_rpc.py",
        "if rpc.is_shared and entry is not None and checksum_in(entry.attempt):",
        "if False:",
        _LOST + "successor",
    ),
    Fault(
        "versions: a worker reads the live file",
        "actors/runtime_env/module_overlay.py",
        "        imported.copy_of = self._in_copy\n",
        "",
        _RELOAD + "without_a_reload",
    ),
    Fault(
        "versions: a child of multiprocessing reads the live file",
        "actors/runtime_env/module_overlay.py",
        'return data | {"zray": _MountInChild(self._layers, self._preferred)}',
        "return data",
        _RELOAD + "without_a_reload",
    ),
    Fault(
        "versions: a patch by autoreload goes unnoticed",
        "zray/client/script_modules.py",
        "own_modules.autoreloaded(self._since).items():",
        "():",
        _RELOAD + "kernel",
    ),
    Fault(
        "other Python: an edited function passes for the stored one",
        "zray/serialization/recompile.py",
        "and all(self._has_operands(span, stored) for span, stored in operands.items())",
        "and True",
        "tests/zray/serialization/test_foreign_code.py -k another_version",
    ),
    Fault(
        "other Python: a key database lacks the texts of its rows",
        "zray/serialization/stored_code.py",
        "return texts_in((joined, *code.values())) | code",
        "return {key: each for key, each in code.items() if each[:1] == b'\\x80'}",
        _PYTHON + "after_two_edits",
    ),
    Fault(
        "other Python: a shard drops the sources of release 0.6",
        "actors/keyed/shard_store.py",
        "if _TEXTS_MARK_ID not in code:",
        "if False:",
        _PYTHON + "after_two_edits",
    ),
    Fault(
        "other Python: the new class repeats an open call",
        "actors/recovery/code_selection.py",
        " or is_foreign or ",
        " or ",
        _PYTHON + "interrupted_call",
    ),
    Fault(
        "other Python: a failed revival discards the journal",
        "brokers/failover/revival.py",
        "self._of_other_python.add(record.actor)",
        "pass",
        _PYTHON + "keeps_their_state",
    ),
    Fault(
        "other Python: a function with another condition passes for the stored one",
        "zray/serialization/stored_conditions.py",
        "if not (is_inside or (own and own.contains(following))):",
        "if False:",
        "tests/zray/serialization/test_foreign_code.py -k deciding",
    ),
)
