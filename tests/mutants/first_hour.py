"""Mutants of the warnings about an earlier run, and of the errors of a module's top level."""

from tests.mutants.fault import Fault

_RUNS = "tests/cluster/test_earlier_runs.py"

FIRST_HOUR = (
    Fault(
        "earlier runs: a resume replaces the stored arguments",
        "actors/recovery/restore.py",
        "stored if is_created else given",
        "given",
        f"{_RUNS}::test_a_resume_refuses_other_arguments_and_keeps_the_state[single]",
    ),
    Fault(
        "earlier runs: a group resumes with other arguments",
        "zray/groups/stored_size.py",
        "stored_summary = stored_arguments.read(runtime, first)",
        'stored_summary = b""',
        f"{_RUNS}::test_a_resume_refuses_other_arguments_and_keeps_the_state[group]",
    ),
    Fault(
        "earlier runs: a resize stores no size",
        "zray/groups/coordinator.py",
        "await asyncio.to_thread(self._record_size, size)",
        "pass",
        "tests/cluster/test_actor_group_programs.py -k its_last_size",
    ),
    Fault(
        "earlier runs: a repeated prefix warns",
        "zray/topics/kept_prefixes.py",
        "if not is_new:",
        "if False:",
        f"{_RUNS}::test_a_new_prefix_warns_once_of_the_earlier_one[single-True]",
    ),
    Fault(
        "earlier runs: each key warns",
        "zray/topics/key_subscriptions.py",
        "_warned.add(subscriber)",
        "pass",
        f"{_RUNS}::test_a_new_prefix_warns_once_of_the_earlier_one[keys-True]",
    ),
    Fault(
        "top level: a shared actor is refused too",
        "zray/actor/__init__.py",
        ' and spec.isolation == "process"',
        "",
        "tests/cluster/test_top_level_code.py::test_a_top_level_that_ends_by_itself_works",
    ),
)
