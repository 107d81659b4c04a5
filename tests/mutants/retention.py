"""Mutants of the collection of code, and of the pruning of dead nodes."""

from tests.mutants.fault import Fault

_STORED = "tests/whitebox/multinode/test_stored_code.py::"
_VALUES = _STORED + "test_values_keep_the_classes_of_an_ended_job_wherever_they_wait[standalone]"

RETENTION = (
    Fault(
        "code: the pickles of processes are not searched",
        "zray/client/code_holders.py",
        "            named.update(ids_in_pickle(value))\n",
        "            pass\n",
        _VALUES,
    ),
    Fault(
        "code: spilled objects are not searched",
        "brokers/objects/spill.py",
        "                return source.read(nbytes)\n",
        '                return b""\n',
        _STORED + "test_spilled_values_keep_their_classes",
    ),
    Fault(
        "code: an actor does not keep its files",
        "zray/protocol/code_ids.py",
        "        named.update(ids_in_list(code))\n",
        "        pass\n",
        "tests/brokers/code/test_collection.py::test_an_entry_keeps_those_that_it_names",
    ),
    Fault(
        "code: a class does not keep the files of a function that it captures",
        "zray/protocol/code_ids.py",
        "    for pattern in _IN_PICKLED_OPTIONS:",
        "    for pattern in ():",
        _STORED + "test_a_durable_class_keeps_those_files_after_its_node_restarts",
    ),
    Fault(
        "code: the entries of a revived actor are indexed before those that they name",
        "brokers/failover/revival.py",
        "with_dependencies(stored, stored.get).items()",
        "reversed(stored.items())",
        _STORED + "test_a_durable_class_keeps_those_files_after_its_node_restarts",
    ),
    Fault(
        "code: every new worker of a job pins its classes",
        "zray/client/function_table.py",
        "            if not self._may_pin:",
        "            if False:",
        "tests/whitebox/cluster/test_bounded_code.py -k keeps_starting_workers",
    ),
    Fault(
        "code: a deletion ignores a later upload",
        "brokers/gcs/code_index.py",
        " or row.stamp != command.stamp:",
        ":",
        "tests/brokers/code/test_collection.py::"
        "test_a_deletion_spares_code_whose_second_upload_has_begun",
    ),
    Fault(
        "code: an unused actor class of a running program loses its code",
        "zray/client/function_table.py",
        "            self._holders[id(holder)] = weak_ref(holder)\n",
        "",
        _STORED + "test_a_running_program_loses_only_the_code_that_it_has_dropped[standalone]",
    ),
    Fault(
        "pruning: the row of a node with a live successor is pruned",
        "brokers/gcs/gc.py",
        "node is None or not has_live_successor(self._state, node)",
        "True",
        "tests/brokers/gcs/test_commands.py::"
        "test_the_row_of_a_dead_node_stays_while_an_actor_with_its_prefix_lives",
    ),
    Fault(
        "scheduling: a killed worker that is returned gets more work",
        "brokers/scheduling/scheduler.py",
        "worker.retiring |= spent",
        "worker.retiring = spent",
        "tests/brokers/scheduling/test_spillback.py::"
        "test_a_worker_that_is_returned_after_it_was_killed_gets_no_more_work",
    ),
)
