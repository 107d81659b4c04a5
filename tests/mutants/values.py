"""Violations of the value contract, each of which a random program must find."""

from tests.mutants.fault import Fault

_TEST = "tests/differential/test_differential.py -k "

VALUES = (
    Fault(
        "values: the store reuses memory that a disconnected program still maps",
        "brokers/handlers/process_death.py",
        "        node.store.retain_mapped(process_id)\n",
        "        pass\n",
        _TEST + "after_shutdown",
    ),
    Fault(
        "values: a kept argument is a view of a slab that later calls reuse",
        "zray/client/store_client.py",
        "view = self.segment.readable(offset + start, nbytes)",
        "view = self.segment.writable(offset + start, nbytes)",
        "tests/zray/client/test_store_client.py",
    ),
    Fault(
        "values: a class that changes back keeps its later state",
        "zray/serialization/class_cache.py",
        "if loaded is None or is_stale or not (loaded.is_local or loaded.reuse()):",
        "if loaded is None or is_stale:",
        _TEST + "changing_classes",
    ),
    Fault(
        "values: a map encodes its results after the function has reused them",
        "actors/tasks/cancellation.py",
        "append(value if type(value) in PLAIN else encode(value))",
        "append(value)",
        _TEST + "map_reused_output",
    ),
)
