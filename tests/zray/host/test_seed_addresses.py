"""Tests the list of a cluster's voters that is stored beside its keys."""

from pathlib import Path

import pytest

from zray.host.seed_addresses import load, save

A, B, C, D = (f"tcp://10.0.0.{each}:6380" for each in range(1, 5))


def test_a_former_voter_still_identifies_the_cluster(tmp_path: Path) -> None:
    save(str(tmp_path), [A, B])
    save(str(tmp_path), [C, B])
    assert load(str(tmp_path), [A]) == [C, B, A]
    assert load(str(tmp_path), [D]) == [], "the seed belongs to another cluster"
    assert len(list(tmp_path.iterdir())) == 1


def test_a_missing_or_malformed_list_is_empty(tmp_path: Path) -> None:
    assert load(str(tmp_path)) == []
    for text in ("{", '{"a": 1}', "3"):
        (tmp_path / "voters.json").write_text(text)
        assert load(str(tmp_path)) == []


@pytest.mark.reaches("host.seed_addresses._ADDRESSES_MAX", 3)
def test_the_oldest_former_voter_leaves_a_full_list(tmp_path: Path) -> None:
    for voter in A, B, C, D:
        save(str(tmp_path), [voter])
    assert load(str(tmp_path), [B]) == [D, C, B]
    assert load(str(tmp_path), [A]) == []
