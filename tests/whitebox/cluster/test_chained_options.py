"""Tests that a second .options() keeps what the first has set."""

import itertools

import pytest

import zray
from tests.cluster.programs import Counter, echo
from zray.protocol.method_names import options_of

pytestmark = pytest.mark.usefixtures("node")
METHOD = {
    "name": "label",
    "num_returns": "dynamic",
    "_generator_backpressure_num_objects": 3,
    "retry_exceptions": [KeyError],
    "max_task_retries": 2,
    "concurrency_group": "io",
    "timeout": 30,
    "after": 5,
    "every": 7,
    "any_attempt": True,
}
FUNCTION = {"name": "label", "num_cpus": 0, "max_retries": 1, "retry_exceptions": True}
CLASS = {"name": "label", "num_cpus": 0, "max_restarts": 3, "max_concurrency": 2}


class Source:
    def __init__(self, _key=None):
        self.tries = 0

    def fetch(self):
        self.tries += 1
        if self.tries < 3:
            raise ConnectionError
        return self.tries

    def count(self):
        yield from range(2)


def chains(subject, options):
    """Yield each pair of options, set in two calls and in one."""
    for first, second in itertools.permutations(options.items(), 2):
        chained = subject.options(**dict([first])).options(**dict([second]))
        yield chained, subject.options(**dict([first, second]))


@pytest.fixture(params=["actor", "key", "group"])
def source(request):
    if request.param == "key":
        return zray.KeyedActors(Source, name=request.node.name, shards=1)["a"]
    return zray.ActorGroup(Source, 1) if request.param == "group" else zray.remote(Source).remote()


def test_retries_survive_a_timeout_and_a_pickle(source):
    patient = source.fetch.options(retry_exceptions=True, max_task_retries=2)
    patient = zray.get(echo.remote(patient))
    assert zray.get(patient.options(timeout=30).remote()) == 3


def test_none_selects_the_default_again(source):
    patient = source.fetch.options(retry_exceptions=True, max_task_retries=2)
    with pytest.raises(ConnectionError):
        zray.get(patient.options(retry_exceptions=None).remote())


def test_the_form_of_a_generators_results_stays_until_it_is_set_again(source):
    dynamic = source.count.options(num_returns="dynamic")
    assert zray.get([*zray.get(dynamic.options(timeout=30).remote())]) == [0, 1]
    assert zray.get([*dynamic.options(num_returns="streaming").remote()]) == [0, 1]
    assert zray.get(dynamic.options(num_returns=2).remote()) == [0, 1]
    direct = zray.get(source.count.options(num_returns=1).remote())
    assert zray.get(dynamic.options(num_returns=1).options(timeout=30).remote()) == direct


@pytest.mark.parametrize("method", ["fetch", "count"])
def test_two_options_of_a_method_equal_one_call(method):
    def described(each):
        return each._spec(), options_of(each._call_name)

    for chained, single in chains(getattr(zray.remote(Source).remote(), method), METHOD):
        assert described(chained) == described(single)


@pytest.mark.parametrize(("subject", "options"), [(echo, FUNCTION), (Counter, CLASS)])
def test_two_options_of_a_function_or_a_class_equal_one_call(subject, options):
    for chained, single in chains(subject, options):
        assert chained._options == single._options


def test_a_function_with_many_names_keeps_its_options():
    fetch = zray.remote(Source.fetch).options(max_retries=7)
    for number in range(300):
        options = fetch.options(name=f"task {number}").options(num_cpus=0)._options
        assert (options.name, options.max_retries, options.num_cpus) == (f"task {number}", 7, 0)
