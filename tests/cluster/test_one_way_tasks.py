"""Tests that the tasks whose references an actor has dropped outlast its upgrade and its end."""

import time

import pytest

import zray
from tests.cluster.test_stop_hook import create, get
from tests.waiting import wait_until
from zray.errors import UpgradeError

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]


@zray.remote(num_cpus=1)
def send(path):
    wait_until((path.parent / "open").exists, 60)
    path.touch()
    return path


@zray.remote(num_cpus=0)
class Archive:
    def add(self, path):
        path.with_suffix(".archived").touch()


class Mailer:
    def __init__(self, _key=None):
        self.kept = None

    def submit(self, directory):
        for name in "abc":
            send.remote(directory / f"{name}.mail")

    def map(self, directory):
        send.map([directory / f"{name}.mail" for name in "abc"])

    def chain(self, directory, archive):
        self.kept = send.remote(directory / "kept.mail")
        archive.add.remote(self.kept)

    def keep(self, directory):
        self.kept = send.remote(directory / "kept.mail")

    def result(self):
        return zray.get(self.kept)


def count_mails(directory):
    return len([*directory.glob("*.mail")])


@pytest.mark.parametrize(
    ("kind", "method"),
    [*((each, "submit") for each in ("plain", "threads", "state", "key")), ("plain", "map")],
)
def test_an_upgrade_waits_for_the_tasks_or_is_refused(tmp_path, kind, method):
    target, actor = create(Mailer, kind)
    get(getattr(actor, method).remote(tmp_path))
    with pytest.raises(UpgradeError, match=r"submitted 3 tasks.*drain_timeout.*cancel_tasks=True"):
        zray.upgrade(target, Mailer, drain_timeout=0.2)
    (tmp_path / "open").touch()
    zray.upgrade(target, Mailer, drain_timeout=60)
    assert count_mails(tmp_path) == 3


def test_an_upgrade_waits_for_a_one_way_call_that_lacks_its_argument(tmp_path):
    archive, (_target, actor) = Archive.remote(), create(Mailer, "plain")
    get(actor.chain.remote(tmp_path, archive))
    with pytest.raises(UpgradeError, match="submitted 1 tasks or calls"):
        zray.upgrade(actor, Mailer, drain_timeout=0.2)
    (tmp_path / "open").touch()
    zray.upgrade(actor, Mailer, drain_timeout=60)
    wait_until((tmp_path / "kept.archived").exists)


def test_a_task_in_the_state_is_no_obstacle(tmp_path):
    _target, actor = create(Mailer, "plain")
    get(actor.keep.remote(tmp_path))
    zray.upgrade(actor, Mailer, drain_timeout=0.2)
    (tmp_path / "open").touch()
    assert get(actor.result.remote()) == tmp_path / "kept.mail"


@zray.remote(num_cpus=1)
def send_slowly(path):
    time.sleep(0.5)
    path.touch()


def test_the_tasks_outlast_the_last_handle_of_their_actor(tmp_path):
    @zray.remote
    class Launcher:
        def launch(self):
            for name in "abcde":
                send_slowly.remote(tmp_path / f"{name}.mail")

    get(Launcher.remote().launch.remote())
    wait_until(lambda: count_mails(tmp_path) == 5)
