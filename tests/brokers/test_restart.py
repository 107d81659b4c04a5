"""Tests how a fenced node stops and which settings its next incarnation gets."""

from typing import Any

import pytest

from zray.brokers.cluster import end_incarnation
from zray.brokers.processes.loop import Loop
from zray.brokers.restart import settings_for_restart
from zray.net.poller import new_poller
from zray.net.wakeup_fd import WakeupFd

OWN = "tcp://10.0.0.1:1"


def test_a_restarted_node_dials_each_known_address_once_and_never_itself() -> None:
    settings: dict[str, Any] = {"num_cpus": 2, "cluster": {"join": ["tcp://head:1"], "keys": "k"}}
    again = settings_for_restart(settings, OWN, ["tcp://gcs:1", "tcp://head:1", OWN, "tcp://gcs:1"])
    assert again["num_cpus"] == 2
    assert again["cluster"] == {"join": ["tcp://head:1", "tcp://gcs:1"], "keys": "k", "life": 2}
    assert settings["cluster"] == {"join": ["tcp://head:1"], "keys": "k"}


@pytest.mark.reaches("brokers.restart._ADDRESSES_MAX")
def test_a_restarted_node_dials_a_bounded_number_of_peers_and_counts_its_incarnations() -> None:
    known = [f"tcp://10.0.1.{number}:1" for number in range(100)]
    again = settings_for_restart({"cluster": {"life": 4}}, OWN, known)
    assert again["cluster"] == {"join": known[:16], "life": 5}


def test_the_addresses_of_earlier_lives_do_not_crowd_out_the_present_members() -> None:
    gone = [f"tcp://10.0.1.{number}:1" for number in range(16)]
    join = settings_for_restart({"cluster": {"join": gone}}, OWN, ["tcp://new:1"])["cluster"][
        "join"
    ]
    assert join[0] == gone[0]
    assert "tcp://new:1" in join


def test_a_fenced_node_stops_and_announces_its_restart(caplog) -> None:
    loop = Loop(new_poller(), WakeupFd(), 0.0)
    end_incarnation(loop, "its lease is over", will_restart=True)
    assert loop.stopping == "fenced: its lease is over"
    assert "restarts as a new node" in caplog.text
