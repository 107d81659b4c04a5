"""A run refuses or reports what differs from an earlier one. An unchanged program says nothing.

stored_arguments.tar.xz has the directory that LEARNER has left with `single 0.1`, and LISTENER with
`single JPY EUR -EUR` and the same for `keys`. It has the first formats of the summary of the
arguments and of the record of an unsubscribe(). Never write it again.
"""

import json
from pathlib import Path

import pytest

LEARNER = """
import os, sys, zray

class Loud:
    def __reduce__(self):
        return print, ("unpickled",)

class Learner:
    def __init__(self, rate, token="", extra=None):
        self.rate, self.calls = rate, 0

    def read(self):
        self.calls += 1
        return self.rate

    def crash_once(self, path):
        if not os.path.exists(path):
            open(path, "w").close()
            os._exit(1)

kind, rate, *token = [each for each in sys.argv[1:] if each != "any"]
options = {"recovery": "replay" if kind == "replay" else "state", "durable": "run"}
if kind == "node":
    options |= {"durable": True, "lifetime": "detached", "namespace": "n"}
cls = zray.remote(Learner).options(**options, name="learner", get_if_exists="any" in sys.argv)
arguments = {"rate": float(rate), "token": "".join(token), "extra": Loud()}
try:
    if kind == "group":
        learner = zray.ActorGroup(cls, size=3, kwargs=arguments)[2]
    else:
        learner = cls.remote(**arguments)
except zray.exceptions.OptionError as error:
    sys.exit(print(error))
zray.get(learner.crash_once.remote(f"crashed-{rate}"))
print(zray.get([learner.read.remote() for _ in range(3)])[0])
if kind == "node":
    zray.kill(learner)
"""

LISTENER = """
import json, sys, zray

kind, *prefixes = sys.argv[1:]
zray.init(namespace="n" if kind.endswith("named") else None)
ticks = zray.topic("ticks")

class Listener:
    def __init__(self, key=None):
        self.seen = []
        ticks.subscribe(zray.get_runtime_context().current_actor.on_tick, prefix="CHF")

    def __zray_start__(self):
        for prefix in prefixes if "hook" in kind else ():
            ticks.subscribe(zray.get_runtime_context().current_actor.on_tick, prefix=prefix)

    def on_tick(self, key, value):
        self.seen.append(key)

    def take(self):
        seen, self.seen = self.seen, []
        return seen

if kind.startswith("keys"):
    keys = zray.KeyedActors(Listener, name="keys", shards=1 if "hook" in kind else 2, durable="run")
    listeners = [keys[number] for number in range(6)]
else:
    listeners = [zray.remote(Listener).options(name="l", recovery="state", durable="run").remote()]
for listener in listeners:
    zray.get(listener.take.remote())
    for prefix in () if "hook" in kind else prefixes:
        if prefix.startswith("-"):
            ticks.unsubscribe(listener.on_tick, prefix[1:])
        else:
            ticks.subscribe(listener.on_tick, prefix=prefix)
for key in "EUR", "JPY", "USD":
    ticks.publish(key, 0)
ticks.flush()
print(json.dumps(zray.get(listeners[-1].take.remote())))
"""


def run(place, program, *arguments, embedded=True):
    """Return the last line of the output, and the warnings."""
    driver = place.launch(program, *arguments, embedded=embedded)
    out, err = driver.communicate(timeout=90)
    assert driver.returncode == 0, out + err
    return out.splitlines(), [line for line in err.splitlines() if "zray: " in line]


@pytest.mark.parametrize("kind", ["single", "replay", "group", "node"])
def test_a_resume_refuses_other_arguments_and_keeps_the_state(place, kind):
    def learn(*arguments):
        out, warnings = run(place, LEARNER, kind, *arguments, embedded=kind != "node")
        assert not [each for each in warnings if "argument" in each]
        return out[-1]

    if kind == "node":
        place.start()
    assert learn("0.125", "old-secret") == "0.125"
    error = learn("0.575", "new-secret")
    assert "creation: rate, token. Add get_if_exists=True" in error
    assert not [each for each in ("secret", "125", "575") if each in error]
    assert learn("0.575", "new-secret", "any") == "0.125"
    assert "creation: rate. " in learn("0.575", "old-secret"), "the first summary must stay"
    assert learn("0.125", "old-secret") == "0.125"


@pytest.mark.mandatory
def test_the_stored_fixture_has_its_arguments(place):
    place.unpack(Path(__file__).with_name("stored_arguments.tar.xz"))
    assert "creation: rate. " in run(place, LEARNER, "single", "0.5")[0][-1]
    assert run(place, LEARNER, "single", "0.1")[0][-1] == "0.1"


WIRED = """
import sys, zray
from zray.util.queue import Queue

@zray.remote(num_cpus=0)
class Service:
    def __init__(self, *parts):
        self.calls = 0

    def count(self):
        self.calls += 1
        return self.calls

def create(*parts):
    return Service.options(name="service", recovery="state", durable="run").remote(*parts)

helper = Service.remote()
parts = helper, helper.count, zray.put(1), Queue(), zray.ActorGroup(Service, 1), Service
try:
    service = create(zray.topic(sys.argv[1]), *parts)
except zray.exceptions.OptionError:
    sys.exit(print("refused"))
count = zray.get(service.count.remote())
try:
    create()
except zray.exceptions.NameTakenError:
    print(count)
"""


def test_the_handles_and_topics_of_each_run_are_the_same_arguments(place):
    outputs = [run(place, WIRED, name)[0] for name in ("ticks", "ticks", "orders")]
    assert outputs == [["1"], ["2"], ["refused"]]


def listen(place, kind, *prefixes, embedded=True):
    out, warnings = run(place, LISTENER, kind, *prefixes, embedded=embedded)
    return json.loads(out[-1]), warnings


@pytest.mark.parametrize("embedded", [True, False])
@pytest.mark.parametrize("kind", ["single", "single-named", "keys", "keys-named", "keys-hook"])
def test_a_new_prefix_warns_once_of_the_earlier_one(place, kind, embedded):
    if not embedded:
        place.start()
    assert listen(place, kind, "EUR", "JPY", embedded=embedded) == (["EUR", "JPY"], [])
    assert listen(place, kind, "JPY", "EUR", embedded=embedded) == (["EUR", "JPY"], [])
    seen, (warning,) = listen(place, kind, "JPY", "USD", embedded=embedded)
    assert seen == ["EUR", "JPY", "USD"]
    assert "subscribes to the prefix 'USD' of topic 'ticks'" in warning
    assert ("'EUR'" in warning, "'JPY'" in warning) == (True, False)
    assert listen(place, kind, "JPY", "USD", embedded=embedded) == (seen, [])


@pytest.mark.parametrize("kind", ["single", "keys"])
def test_a_program_that_ends_prefixes_gets_no_warning(place, kind):
    listen(place, kind, "EUR")
    assert listen(place, kind, "CHF", "-EUR", "USD") == (["USD"], [])
    for _ in range(2):
        assert listen(place, kind, "JPY", "-JPY", "USD") == (["USD"], [])


@pytest.mark.mandatory
@pytest.mark.parametrize("kind", ["single", "keys"])
def test_the_stored_fixture_knows_that_it_has_unsubscribed(place, kind):
    place.unpack(Path(__file__).with_name("stored_arguments.tar.xz"))
    assert listen(place, kind, "USD") == (["JPY", "USD"], [])


@pytest.mark.parametrize("kind", ["single-hook", "single-hook-named"])
@pytest.mark.parametrize("embedded", [True, False])
def test_the_prefix_of_an_actors_start_hook_ends_with_its_run_or_is_reported(place, kind, embedded):
    if not embedded:
        place.start()
    for _ in range(2):
        assert listen(place, kind, "EUR", embedded=embedded) == (["EUR"], [])
    seen, warnings = listen(place, kind, "USD", embedded=embedded)
    is_kept = kind.endswith("named") and not embedded
    assert seen == (["EUR", "USD"] if is_kept else ["USD"])
    assert ["'EUR'" in each for each in warnings] == [True] * is_kept
