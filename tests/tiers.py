"""Gives each test the markers from which scripts/lib/runner plans the tiers of CONTRIBUTING.md.

    slow        `scripts/test` leaves it out. A test whose fixtures depend on `own_nodes` is slow,
                and so are Hypothesis's state machines and the directories of _SLOW. Mark a test by
                hand if it takes half a second of CPU time, and a file if it tests corner cases.
    quick       It stays in `scripts/test`, whatever else makes it slow. This is for one short test
                of each feature. Any other fast test fails if it starts a node.
    mandatory   CI runs it every time, although CI only samples the slow tests.
    model       It is a simulation or a model check. Each run of CI has a seeded share of those.
    introspection
                It tests code that reads bytecode, frames or private state, so it must pass before
                zray supports a later Python. INTROSPECTION gives this marker, and so may a file.
    no_retry    CI never tries it again, because an oracle has judged its result.
    long        Only `--long` runs it. It may start nodes.

A test with real nodes that takes over ten seconds is long, unless it is the main check of a
guarantee, a limit or a stored format. sweep() makes all but the first cases of a test long.
"""

from collections.abc import Iterable, Iterator

import pytest

_SLOW = ("tests/house/", "tests/sim/", "tests/whitebox/")
_MANDATORY = ("tests/house/", "tests/typing/")
_MODELS = ("tests/property/", "tests/sim/")
_NO_RETRY = ("tests/chaos/", "tests/differential/", "tests/property/", "tests/sim/")

_INTERRUPTS = ["whitebox/cluster/test_interrupted.py"]
INTROSPECTION = {
    "actors/current_task.py": ["actors/test_current_task.py"],
    "actors/keyed/fibers.py": ["cluster/test_plain_waits.py"],
    "actors/keyed/items.py": ["cluster/test_stored_collections.py"],
    "actors/lifecycle/init_rerun.py": ["cluster/test_upgrade_background.py"],
    "actors/methods/awaited_calls.py": ["cluster/test_wait_cycles.py"],
    "actors/methods/background_errors.py": ["actors/methods/test_background_errors.py"],
    "actors/methods/background_work.py": [
        "cluster/test_shared_clients.py",
        "cluster/test_upgrade_concurrent.py",
    ],
    "actors/methods/bytecode.py": ["actors/recovery/test_blocking_analysis.py"],
    "actors/methods/stop_hook.py": ["cluster/test_stop_hook.py"],
    "actors/methods/exit_requests.py": [
        "compat/test_actor_exit.py::test_an_actor_exits_even_if_",
        "compat/test_actor_exit.py::test_a_method_may_catch_",
    ],
    "actors/methods/references.py": ["cluster/test_shared_clients.py"],
    "actors/methods/resources.py": ["cluster/test_upgrade_background.py"],
    "actors/methods/self_waits.py": [
        "actors/methods/test_self_waits.py",
        "cluster/test_self_waits.py",
    ],
    "actors/process/worker_process.py": ["compat/test_actor_exit.py::test_atexit_handlers_"],
    "actors/recovery/blocking_analysis.py": [
        "actors/recovery/test_blocking_analysis.py",
        "cluster/test_blocked_later_calls.py",
    ],
    "actors/recovery/captured_values.py": ["cluster/test_notebook_reruns.py"],
    "actors/recovery/recorded_clocks.py": ["cluster/test_steps.py::test_what_a_step_reads_"],
    "actors/recovery/rng_state.py": ["actors/recovery/test_rng_state.py"],
    "actors/recovery/step_outcomes.py": ["cluster/test_step_outcomes.py::test_a_new_outcome_"],
    "actors/recovery/step_parts.py": ["cluster/test_step_outcomes.py"],
    "actors/recovery/step_values.py": [
        "cluster/test_steps.py::test_a_local_client_",
        "cluster/test_steps.py::test_a_repeat_loses_no_change_",
        "cluster/test_steps.py::test_a_repeat_never_loses_",
        "cluster/test_steps.py::test_a_step_may_read_",
        "cluster/test_steps.py::test_clients_",
    ],
    "actors/result_batcher.py": ["actors/test_result_batcher.py"],
    "actors/runtime_env/fork_safety.py": [
        "actors/runtime_env/test_accelerators.py",
        "cluster/test_preload.py",
    ],
    "actors/tasks/cancellation.py": ["actors/tasks/test_cancellation.py"],
    "actors/tasks/process_state.py": ["cluster/test_new_syntax.py::test_the_pool_of_"],
    "actors/telemetry/breakpoint_hook.py": ["cluster/test_breakpoints.py"],
    "actors/telemetry/debugger.py": ["cluster/test_breakpoints.py"],
    "actors/telemetry/signals.py": ["whitebox/multinode/test_deadlock_warnings.py"],
    "actors/telemetry/slow_imports.py": ["cluster/test_preload.py"],
    "actors/telemetry/stack_dump.py": ["actors/methods/test_dispatcher.py"],
    "actors/telemetry/task_stats.py": ["actors/telemetry/test_task_stats.py"],
    "zray/actor/handle.py": _INTERRUPTS,
    "zray/alias/import_hooks.py": [
        "compat/test_names.py::test_importing_",
        "whitebox/test_alias_names.py",
    ],
    "zray/api.py": _INTERRUPTS,
    "zray/client/asyncio_futures.py": ["zray/client/test_asyncio_futures.py"],
    "zray/client/buffer_pool.py": _INTERRUPTS,
    "zray/client/code_holders.py": [
        "whitebox/multinode/test_stored_code.py::test_a_running_program_"
    ],
    "zray/client/connection.py": _INTERRUPTS,
    "zray/client/debug_state.py": ["zray/client/test_debug_state.py"],
    "zray/client/deferred_calls.py": _INTERRUPTS,
    "zray/client/own_modules.py": ["cluster/test_reload.py::test_new_work_follows_"],
    "zray/client/receiver.py": _INTERRUPTS,
    "zray/client/rpc.py": _INTERRUPTS,
    "zray/client/sender.py": _INTERRUPTS,
    "zray/client/wait.py": _INTERRUPTS,
    "zray/embedding/embedded.py": ["zray/embedding/test_embedded.py"],
    "zray/embedding/serving.py": ["cluster/test_served.py"],
    "zray/groups/fan_out.py": _INTERRUPTS,
    "zray/interrupts/locks.py": _INTERRUPTS,
    "zray/interrupts/reentrancy.py": [
        "whitebox/cluster/test_interrupted.py",
        "whitebox/cluster/test_user_code_marks.py",
    ],
    "zray/protocol/knobs.py": ["zray/protocol/test_knobs.py"],
    "zray/refs.py": ["cluster/test_api_await.py"],
    "zray/remote_function.py": _INTERRUPTS,
    "zray/serialization/annotation_filter.py": ["zray/serialization/test_annotations.py"],
    "zray/serialization/bindings.py": [
        "zray/serialization/test_stored_names.py",
        "cluster/test_stored_names.py",
    ],
    "zray/serialization/builtin_sentinels.py": ["cluster/test_new_syntax.py::test_sentinels_"],
    "zray/serialization/child_processes.py": ["cluster/test_child_processes.py"],
    "zray/serialization/class_cache.py": ["zray/serialization/test_class_cache.py"],
    "zray/serialization/contained_refs.py": ["zray/serialization/test_contained_refs.py"],
    "zray/serialization/contents.py": ["zray/serialization/test_content_hash.py"],
    "zray/serialization/definitions.py": [
        "zray/serialization/test_functions.py",
        "zray/serialization/test_like_cloudpickle.py",
    ],
    "zray/serialization/exception_fields.py": ["zray/serialization/test_exceptions.py"],
    "zray/serialization/functions.py": ["zray/serialization/test_functions.py"],
    "zray/serialization/inspect.py": ["zray/serialization/test_inspect.py"],
    "zray/serialization/lazy_imports.py": ["cluster/test_lazy_imports.py"],
    "zray/serialization/pickler.py": ["zray/serialization/test_blob.py"],
    "zray/serialization/reducers.py": ["zray/serialization/test_blob.py"],
    "zray/serialization/code_objects.py": ["zray/serialization/test_foreign_code.py"],
    "zray/serialization/foreign_code.py": ["zray/serialization/test_foreign_code.py"],
    "zray/serialization/generated_methods.py": ["zray/serialization/test_foreign_code.py"],
    "zray/serialization/recompile.py": ["zray/serialization/test_foreign_code.py"],
    "zray/serialization/stored_operands.py": ["zray/serialization/test_foreign_code.py"],
    "zray/serialization/sentinels.py": ["zray/serialization/test_like_cloudpickle.py"],
    "zray/serialization/snapshots.py": ["zray/serialization/test_class_cache.py"],
    "zray/serialization/sources.py": ["zray/serialization/test_sources.py"],
    "zray/serialization/start_hook.py": ["zray/serialization/test_start_hook.py"],
    "zray/serialization/tensors.py": [
        "zray/serialization/test_device_tensors.py",
        "zray/serialization/test_instance_state.py",
        "zray/serialization/test_tensors.py",
    ],
    "zray/util/joblib_batch.py": [
        "cluster/test_util_joblib.py::test_calls_reach_a_multiprocessing_"
    ],
    "zray/util/global_digests.py": ["cluster/test_lasting_globals.py::test_a_change_of_the_driver"],
}
"""The tests of each module that reads bytecode, frames or private state.

A test is a file below tests/, or `FILE::PREFIX` if most of a slow file tests something else.
tests/house/test_introspection.py checks this table.
"""
_INTROSPECTION = tuple(f"tests/{each}" for tests in INTROSPECTION.values() for each in tests)


def implied_markers(item: pytest.Item) -> Iterator[str]:
    """Yield the markers that follow from a test's fixtures, kind and directory."""
    if is_slow(item):
        yield "slow"
    if is_state_machine(item):
        yield "sweep"
    is_simulated = is_state_machine(item) or item.get_closest_marker("sim") is not None
    if is_simulated or item.nodeid.startswith(_MODELS):
        yield "model"
    if item.nodeid.startswith(_MANDATORY):
        yield "mandatory"
    if item.nodeid.startswith(_INTROSPECTION):
        yield "introspection"
    is_generated = getattr(item.obj, "is_hypothesis_test", False)
    if is_simulated or is_generated or item.nodeid.startswith(_NO_RETRY):
        yield "no_retry"


def is_state_machine(item: pytest.Item) -> bool:
    """Return whether a test is one of Hypothesis's state machines."""
    return item.name == "runTest"


def is_slow(item: pytest.Item) -> bool:
    """Return whether the fast suite leaves a test out."""
    if item.get_closest_marker("quick"):
        return False
    is_marked = any(item.get_closest_marker(name) for name in ("slow", "long"))
    is_expensive = "own_nodes" in item.fixturenames or is_state_machine(item)
    return is_marked or is_expensive or item.nodeid.startswith(_SLOW)


def sweep(values: Iterable[object], *, in_ci: int, rows: bool = False) -> list[object]:
    """Return the values of a parameter, of which only the first few run without --long.

    With `rows`, each value is a tuple for several parameters.
    """
    return [
        each if at < in_ci else pytest.param(*(each if rows else [each]), marks=pytest.mark.long)
        for at, each in enumerate(values)
    ]
