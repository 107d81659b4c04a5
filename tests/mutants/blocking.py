"""Mutants of the blocking analysis, of its warnings, and of waits in a library's greenlet."""

from tests.mutants.fault import Fault

_ANALYSIS = "tests/actors/recovery/test_blocking_analysis.py::"
_CALLS = "tests/cluster/test_blocked_later_calls.py::"
_GREENLETS = "tests/cluster/test_key_greenlets.py::"

BLOCKING = (
    Fault(
        "blocking: a while loop counts as computation",
        "actors/recovery/blocking_analysis.py",
        "    if has_while_loop(code):",
        "    if False:",
        _ANALYSIS + "test_anything_else_may_block",
    ),
    Fault(
        "blocking: the analysis ignores the code that an argument names",
        "actors/recovery/blocking_analysis.py",
        "            reach.search(code)\n",
        "",
        _CALLS + "test_a_reply_does_not_wait_for_the_load_of_a_later_argument",
    ),
    Fault(
        "blocking: a function as an argument costs a pickle",
        "zray/serialization/named_code.py",
        " or (closures.template_of(digest),))",
        " or (open,))",
        _CALLS + "test_an_argument_that_is_data_costs_no_pickle -k function",
    ),
    Fault(
        "blocking: the analysis trusts the bytecode of an unknown Python",
        "actors/recovery/blocking_analysis.py",
        " or not interpreter.is_known:",
        ":",
        _ANALYSIS + "test_on_an_unknown_python_only_a_declared_method_cannot_block",
    ),
    Fault(
        "blocking: the analysis outlasts a declared method",
        "actors/recovery/blocking_analysis.py",
        "        if self._reach is not None or (may_begin and not is_declared and",
        "        if not is_declared and (self._reach is not None or may_begin and",
        _ANALYSIS + "test_a_declared_method_may_store_what_blocks_another_one",
    ),
    Fault(
        "blocking: an actor advises a declaration for a declared method",
        "actors/recovery/checkpointer.py",
        " and self.analysis.declaration(cause) is None:",
        ":",
        _CALLS + "test_an_actor_says_once_that_pickles_take_its_time",
    ),
    Fault(
        "blocking: a declared method waits without a warning",
        "actors/recovery/checkpointer.py",
        "                self._advice.on_trusted(following)\n",
        "                pass\n",
        _CALLS + "test_a_declared_method_that_waits_gets_a_warning",
    ),
    Fault(
        "blocking: a key enters the greenlet in which another key waits",
        "actors/keyed/fibers.py",
        "            origin.throw(error)\n",
        "",
        _GREENLETS + "test_a_key_that_enters_the_greenlet_of_a_waiting_one_fails_alone",
    ),
)
