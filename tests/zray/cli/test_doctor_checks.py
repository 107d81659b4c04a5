"""Tests the doctor's checks of ports, keys, clocks and versions, with made-up facts."""

import pytest

from zray.cli.doctor_checks import (
    FAILURE,
    OK,
    WARNING,
    Finding,
    JoinFacts,
    KeyFacts,
    NodeFacts,
    OwnKey,
    PortFacts,
    judge_host,
    judge_joins,
    judge_keys,
    judge_nodes,
    judge_ports,
)

VERSIONS = {
    **{"zray": "0.1.0", "python": "3.11.7", "pyzmq": "27.3.0", "libzmq": "4.3.5"},
    **{"cloudpickle": "3.1.2", "numpy": "2.4.6", "msgpack": "1.2.4"},
}


def level_of(findings: list[Finding], check: str) -> str:
    """Return the worst level of a check."""
    levels = [each.level for each in findings if each.check == check]
    return max(levels, key=(OK, WARNING, FAILURE).index)


# -- ports ---------------------------------------------------------------------------------------


def test_a_port_in_use_is_a_failure_unless_an_own_node_holds_it() -> None:
    taken = PortFacts("port", "127.0.0.1", 6380, bind_error="address already in use")
    ours = PortFacts("bulk_port", "127.0.0.1", 6381, holder="/somewhere/node")
    first, second = judge_ports([taken, ours])
    assert (first.check, first.level) == ("port", FAILURE)
    assert "6380: address already in use" in first.found
    assert "--port" in first.advice
    assert (second.level, second.advice) == (OK, "")
    assert "/somewhere/node" in second.found


def test_an_unreachable_advertised_address_is_a_warning() -> None:
    facts = PortFacts("port", "0.0.0.0", 6380, advertised="gate:7000", echo_error="no answer")
    (finding,) = judge_ports([facts])
    assert finding.level == WARNING
    assert "gate:7000 does not arrive: no answer" in finding.found
    (reached,) = judge_ports([PortFacts("port", "0.0.0.0", 6380, advertised="gate:7000")])
    assert reached.level == OK
    assert "gate:7000" in reached.found


def test_one_number_for_both_ports_is_a_failure_unless_it_is_zero() -> None:
    def both(number: int) -> list[Finding]:
        return list(judge_ports([PortFacts(each, "::1", number) for each in ("port", "bulk_port")]))

    assert level_of(both(6380), "bulk_port") == FAILURE
    assert [each.level for each in both(0)] == [OK, OK]


def test_a_node_on_loopback_cannot_join_another_machine() -> None:
    (finding,) = judge_host("127.0.0.1", [JoinFacts("10.0.0.7:6380", False, "")])
    assert finding.level == FAILURE
    assert not list(judge_host("127.0.0.1", [JoinFacts("127.0.0.1:6380", True, "")]))


@pytest.mark.parametrize(
    ("trouble", "level"), [("", OK), ("connection refused", FAILURE), (None, WARNING)]
)
def test_a_join_target_is_reported_with_its_connection_result(
    trouble: str | None, level: str
) -> None:
    (finding,) = judge_joins([JoinFacts("10.0.0.7:6380", False, trouble)])
    assert finding.level == level
    assert "10.0.0.7:6380" in finding.found
    assert (trouble or "") in finding.found


# -- keys ----------------------------------------------------------------------------------------


def judged(own: OwnKey, *, is_authority: bool = False) -> Finding:
    (finding,) = judge_keys(KeyFacts("/keys", own=(own,), is_authority=is_authority))
    return finding


def test_missing_keys_are_a_failure_unless_the_node_creates_them() -> None:
    missing = KeyFacts("/keys", "no cluster keys in /keys", is_missing=True)
    assert [each.level for each in judge_keys(missing)] == [FAILURE]
    made = KeyFacts("/keys", "no cluster keys in /keys", is_missing=True, will_create=True)
    assert [each.level for each in judge_keys(made)] == [OK]
    unsafe = KeyFacts("/keys", "/keys is open to others (mode 0755)", will_create=True)
    assert [each.level for each in judge_keys(unsafe)] == [FAILURE]


def test_running_without_keys_is_allowed_only_on_loopback() -> None:
    assert [each.level for each in judge_keys(KeyFacts(""))] == [OK]
    outside = KeyFacts("", "0.0.0.0 can be reached from other machines")
    assert [each.level for each in judge_keys(outside)] == [FAILURE]


@pytest.mark.parametrize(
    ("own", "level", "advice"),
    [
        (OwnKey("node", "w1", "valid", age_s=3 * 86400.0), OK, ""),
        (OwnKey("node", "w1", ""), FAILURE, "keys issue w1 --role node"),
        (OwnKey("node", "w1", "revoked"), FAILURE, "keys issue w1 --role node"),
        (OwnKey("node", "w1", "retired"), FAILURE, "keys issue w1 --role node"),
        (OwnKey("node", "w1", "retired", missing_secrets=1), FAILURE, "copy the directory"),
        (OwnKey("node", "w1", "valid", missing_secrets=1), WARNING, "copy the directory"),
        (OwnKey("node", "head", "valid", waiting=1), WARNING, "keys activate --role node"),
    ],
)
def test_a_key_problem_comes_with_the_next_step(own: OwnKey, level: str, advice: str) -> None:
    finding = judged(own)
    assert finding.level == level
    assert advice in finding.advice
    assert bool(advice) == bool(finding.advice)


def test_only_the_authority_is_warned_about_older_valid_keys() -> None:
    own = OwnKey("node", "head", "valid", older=1)
    assert judged(own).level == OK
    assert judged(own, is_authority=True).level == WARNING
    assert "keys retire head" in judged(own, is_authority=True).advice


# -- nodes ---------------------------------------------------------------------------------------


def cluster(*others: NodeFacts) -> list[Finding]:
    own = NodeFacts("a", "one", is_local=True, versions=VERSIONS, unreachable={})
    return list(judge_nodes([own, *others]))


def other(versions: dict[str, str] | None = None, clock_ahead_s: float = 0.0) -> NodeFacts:
    return NodeFacts(
        "b",
        "two",
        clock_ahead_s=clock_ahead_s,
        versions=VERSIONS | (versions or {}),
        unreachable={},
    )


def test_nodes_that_agree_pass_all_checks() -> None:
    findings = cluster(other())
    assert {each.level for each in findings} == {OK}
    assert {each.check for each in findings} == {"nodes", "addresses", "clocks", "versions"}


@pytest.mark.parametrize(("ahead_s", "level"), [(0.4, OK), (-0.6, WARNING), (3600.0, WARNING)])
def test_clock_skew_is_reported_with_its_size(ahead_s: float, level: str) -> None:
    findings = cluster(other(clock_ahead_s=ahead_s))
    assert level_of(findings, "clocks") == level
    (told,) = [each for each in findings if each.check == "clocks"]
    assert (f"{ahead_s:+.1f} s" in told.found) == (level == WARNING)


@pytest.mark.parametrize(
    ("name", "version", "level"),
    [
        ("python", "3.12.1", FAILURE),
        ("python", "3.11.9", OK),
        ("zray", "0.1.1", WARNING),
        ("numpy", "1.26.4", WARNING),
        ("numpy", "2.0.0", OK),
        ("cloudpickle", "2.2.1", WARNING),
        ("pyzmq", "26.0.0", WARNING),
        ("pyzmq", "27.9.9", OK),
        ("libzmq", "4.2.5", WARNING),
        ("libzmq", "4.3.4", OK),
        ("msgpack", "2.0.0", WARNING),
    ],
)
def test_only_significant_version_differences_are_reported(
    name: str, version: str, level: str
) -> None:
    findings = cluster(other({name: version}))
    assert level_of(findings, "versions") == level
    (told,) = [each for each in findings if each.check == "versions"]
    assert (f" {version[0]}" in told.found and "two" in told.found) == (level != OK)


def test_a_node_without_version_info_is_a_warning() -> None:
    findings = cluster(NodeFacts("b", "two", unreachable={}))
    assert level_of(findings, "versions") == WARNING


def test_an_unreachable_address_is_a_failure_unless_it_is_the_own_one() -> None:
    away = NodeFacts("b", "two", versions=VERSIONS, unreachable={"10.0.0.8:6381": "no answer"})
    findings = cluster(away)
    assert level_of(findings, "addresses") == FAILURE
    (told,) = [each for each in findings if each.check == "addresses"]
    assert "10.0.0.8:6381" in told.found
    own = NodeFacts(
        "a", "one", is_local=True, versions=VERSIONS, unreachable={"gate:1": "no answer"}
    )
    assert level_of(list(judge_nodes([own])), "addresses") == WARNING


def test_untested_addresses_are_not_reported_as_reachable() -> None:
    untried = [NodeFacts("a", "one", is_local=True, versions=VERSIONS)]
    assert "addresses" not in {each.check for each in judge_nodes(untried)}


def test_findings_for_a_hundred_failing_nodes_are_summarized() -> None:
    silent = [NodeFacts(str(i), "m", "SILENT", "it says nothing") for i in range(100)]
    off = [other(clock_ahead_s=9.0)] * 100
    away = [NodeFacts("c", "m", versions=VERSIONS, unreachable={"x:1": "no answer"})] * 100
    findings = cluster(*silent, *off, *away)
    assert len(findings) < 40
    assert any("92 more" in each.found for each in findings)
