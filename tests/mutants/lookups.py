"""Mutants of the lookups of resumed actors, and of methods that run on after their deadlines."""

from tests.mutants.fault import Fault

_ORDER = "tests/whitebox/cluster/test_creation_order.py -k "
_GIVE_UP = "tests/cluster/test_callers_that_give_up.py -k "

LOOKUPS = (
    Fault(
        "lookups: a live call waits too",
        "zray/actor/lookup.py",
        " and attempt.is_stored and ",
        " and ",
        _ORDER + "key-actor-same",
    ),
    Fault(
        "lookups: a timer does not wait",
        "actors/recovery/attempt_log.py",
        "return self.call.client == self._process or any(key and not key.tag for key in keys)",
        "return False",
        _ORDER + "state-actor-timer-same",
    ),
    Fault(
        "lookups: the first attempt's result is forgotten",
        "zray/actor/lookup.py",
        "earlier = attempt.noted_earlier(label)",
        "earlier = None",
        _ORDER + "needs_no_hint",
    ),
    Fault(
        "lookups: a creator links no directories",
        "zray/actor/durable.py",
        "        lookup.link_directory(runtime, durable)\n",
        "",
        _ORDER + "replay-keys-timer-other",
    ),
    Fault(
        "lookups: a method waits for the actor that it creates",
        "zray/actor/lookup.py",
        " or _is_on_demand(runtime, name)",
        "",
        _ORDER + "key-keys-same",
    ),
    Fault(
        "lookups: a query counts as a call of the program",
        "actors/recovery/attempt_log.py",
        "            branch = QUERY\n",
        "            pass\n",
        "tests/cluster/test_repeated_calls.py -k lookup",
    ),
    Fault(
        "lookups: an expired call cannot be cancelled",
        "zray/session/session.py",
        "            self.actors.on_expired(route, number)\n",
        "",
        _GIVE_UP + "overdue",
    ),
    Fault(
        "lookups: an overdue method gets no warning",
        "actors/telemetry/stalls.py",
        "            self._warn_of_overruns(running, now)\n",
        "",
        _GIVE_UP + "one_warning",
    ),
)
