"""A short run of the seeded fault test, and tests that its model notices violations."""

import pytest

from tests import link_modes
from tests.netns import failed_runs
from tests.netns.nemesis.model import Event, Model
from tests.netns.nemesis.runner import Settings, running

pytestmark = pytest.mark.no_retry


@pytest.mark.timeout(300)
@pytest.mark.usefixtures("namespaces")
def test_names_kv_and_calls_stay_correct_through_each_kind_of_fault(seed):
    seed, mode = 1 if seed is None else seed, link_modes.current() or "first"
    with running(Settings(seed, nodes=3, voters=1, overtime_s=0, direct_links=mode)) as nemesis:
        nemesis.round("link_resets", "resets", "saturation")
        assert nemesis.links.resets or mode != "first"
        nemesis.round("long_partition", "partial_partition", "reboot", "one_way_partition")
        assert all(
            nemesis.model.outcomes[kind] > 10 for kind in ("put", "named", "batch", "append")
        )


def reply(token, instance, count):
    return [
        {"token": f"{token}/0", "instance": instance, "count": count, "born_at": 0, "ran_at": 1}
    ]


@pytest.mark.parametrize(
    ("first", "second", "problem"),
    [
        (("add", True), ("add", True), "nothing explains"),
        (("named", reply("a", "x", 1)), ("named", reply("b", "y", 1)), "two actors"),
        (("named", reply("a", "x", 1)), ("named", reply("b", "x", 1)), "out of order"),
        (("batch", reply("a", "x", 1)), ("batch", reply("b", "x", 3)), "out of order"),
        (("batch", reply("a", "x", 1)), ("batch", reply("a", "x", 2)), "a wrong reply"),
        (("append", 0), ("read", []), "lost entries"),
        (("append", 0), ("read", ["c"]), "is now c"),
        (("append", 0), ("read", ["a", "a"]), "twice"),
    ],
)
def test_the_model_rejects_an_illegal_history(first, second, problem):
    model, subject = Model(), "ledger" if first[0] == "append" else "name"
    model.check([Event("a", first[0], subject, 0, 1, first[1])])
    with pytest.raises(AssertionError, match=problem):
        model.check([Event("b", second[0], subject, 2, 3, second[1])])


def test_a_failed_run_keeps_its_logs(tmp_path, monkeypatch):
    monkeypatch.setattr(failed_runs, "FAILED_RUNS", tmp_path / "kept")
    (tmp_path / "run/host").mkdir(parents=True)
    (tmp_path / "run/host/node.log").write_text("evidence")
    with pytest.raises(KeyError, match="kept"), failed_runs.keeping_logs(tmp_path / "run", "name"):
        raise KeyError
    assert [path.read_text() for path in tmp_path.glob("kept/*/host/node.log")] == ["evidence"]
