"""Tests a node's resource accounting, by hand and against a Hypothesis model."""

from collections import Counter
from collections.abc import Mapping

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, consumes, invariant, rule

from zray.brokers.resources.node_resources import Grant, ResourceSet, read_request
from zray.errors import InternalError, OptionError, RemoteProtocolError

ONE = 10_000


def _granted(account: ResourceSet, **request: int) -> Grant:
    grant = account.acquire(request)
    account.check()
    assert grant is not None
    return grant


def test_a_request_is_granted_entirely_or_not_at_all() -> None:
    account = ResourceSet({"CPU": 2 * ONE, "disk": ONE})
    assert account.acquire({"CPU": ONE, "disk": 2 * ONE}) is None
    assert account.available == {"CPU": 2 * ONE, "disk": ONE}
    _granted(account, CPU=ONE, disk=ONE)
    assert account.available == {"CPU": ONE, "disk": 0}


def test_three_thirds_of_a_cpu_fit_but_a_fourth_does_not() -> None:
    account = ResourceSet({"CPU": ONE})
    grants = [_granted(account, CPU=3_333) for _ in range(3)]
    assert not account.fits({"CPU": 3_333})
    for grant in grants:
        account.release(grant)
    assert account.available == account.total


def test_an_empty_request_always_fits() -> None:
    account = ResourceSet({})
    assert _granted(account).amounts == {}


def test_shortage_reports_infeasible_requests_with_the_node_total() -> None:
    account = ResourceSet({"CPU": 2 * ONE, "GPU": 2 * ONE})
    assert account.infeasible({"CPU": 2 * ONE}) == {}
    assert account.infeasible({"CPU": 3 * ONE, "tpu": 1}) == {
        "CPU": (3 * ONE, 2 * ONE),
        "tpu": (1, 0),
    }
    assert account.infeasible({"GPU": 15_000}) == {"GPU": (15_000, 2 * ONE)}
    _granted(account, CPU=2 * ONE)
    assert account.infeasible({"CPU": 2 * ONE}) == {}


def test_whole_gpus_are_granted_and_released_by_id() -> None:
    account = ResourceSet({"GPU": 3 * ONE}, gpu_ids=("4", "5", "GPU-ab"))
    first = _granted(account, GPU=2 * ONE)
    assert first.gpu_ids == ("4", "5")
    assert _granted(account, GPU=ONE).gpu_ids == ("GPU-ab",)
    account.release(first)
    assert _granted(account, GPU=ONE).gpu_ids == ("4",)


def test_fractional_requests_fill_one_gpu_before_using_another() -> None:
    account = ResourceSet({"GPU": 2 * ONE})
    shares = [_granted(account, GPU=4_000) for _ in range(2)]
    assert [share.gpu_ids for share in shares] == [("0",), ("0",)]
    assert _granted(account, GPU=ONE).gpu_ids == ("1",)
    assert account.acquire({"GPU": 4_000}) is None
    assert _granted(account, GPU=2_000).gpu_ids == ("0",)


def test_other_accelerators_are_also_granted_by_id() -> None:
    account = ResourceSet({"GPU": ONE, "TPU": 2 * ONE, "HPU": ONE}, ("7", "TPU:4", "TPU:5"))
    first = _granted(account, TPU=ONE, GPU=ONE, HPU=ONE)
    assert set(first.gpu_ids) == {"7", "TPU:4"}, "HPUs without ids are counted as a plain amount"
    assert _granted(account, TPU=4_000).gpu_ids == ("TPU:5",)
    assert account.acquire({"TPU": ONE}) is None
    account.check()
    account.release(first)
    assert _granted(account, TPU=ONE).gpu_ids == ("TPU:4",)
    account.check()


def test_a_request_for_one_and_a_half_accelerators_exposes_one_device() -> None:
    account = ResourceSet({"TPU": 2 * ONE}, ("TPU:0", "TPU:1"))
    assert account.infeasible({"TPU": 15_000}) == {}
    assert _granted(account, TPU=15_000).gpu_ids == ("TPU:0",)


def test_fractions_of_two_gpus_cannot_be_combined() -> None:
    account = ResourceSet({"GPU": 2 * ONE})
    held = [_granted(account, GPU=6_000) for _ in range(2)]
    assert {grant.gpu_ids for grant in held} == {("0",), ("1",)}
    assert account.available["GPU"] == 8_000
    assert not account.fits({"GPU": 8_000})
    account.release(held[0])
    assert _granted(account, GPU=ONE).gpu_ids == held[0].gpu_ids


def test_reacquiring_a_released_cpu_creates_a_deficit() -> None:
    account = ResourceSet({"CPU": ONE})
    parent = _granted(account, CPU=ONE)
    account.release_cpus(parent)
    child = _granted(account, CPU=ONE)
    account.reacquire_cpus(parent)
    account.check()
    assert account.available == {"CPU": 0}
    account.release(child)
    account.check()
    # The child's CPU covered the deficit, and the parent runs on it.
    assert account.available == {"CPU": 0}
    account.release(parent)
    assert account.available == {"CPU": ONE}


def test_a_worker_that_dies_while_blocked_releases_its_cpu_once() -> None:
    account = ResourceSet({"CPU": ONE, "disk": ONE})
    grant = _granted(account, CPU=ONE, disk=ONE)
    account.release_cpus(grant)
    account.release_cpus(grant)
    assert account.available == {"CPU": ONE, "disk": 0}
    account.release(grant)
    account.check()
    assert account.available == {"CPU": ONE, "disk": ONE}


def test_blocking_without_cpus_changes_nothing() -> None:
    account = ResourceSet({"disk": ONE})
    grant = _granted(account, disk=ONE)
    account.release_cpus(grant)
    account.reacquire_cpus(grant)
    account.reacquire_cpus(grant)
    account.check()
    assert account.available == {"disk": 0}


def test_using_a_released_grant_raises_an_internal_error() -> None:
    account = ResourceSet({"CPU": ONE})
    grant = _granted(account, CPU=ONE)
    account.release(grant)
    for act in (account.release, account.release_cpus, account.reacquire_cpus):
        with pytest.raises(InternalError, match="grant 1"):
            act(grant)
    account.check()


def test_a_negative_request_raises_an_internal_error() -> None:
    account = ResourceSet({"CPU": ONE})
    with pytest.raises(InternalError):
        account.acquire({"CPU": -1})
    assert account.available == {"CPU": ONE}


@pytest.mark.parametrize(("total", "ids"), [({"GPU": 5_000}, ()), ({"GPU": ONE}, ("0", "1"))])
def test_the_gpu_count_must_be_whole_and_match_the_ids(
    total: Mapping[str, int], ids: tuple[str, ...]
) -> None:
    with pytest.raises(OptionError):
        ResourceSet(total, ids)


def test_check_finds_an_account_that_does_not_balance() -> None:
    account = ResourceSet({"CPU": ONE, "GPU": ONE})
    account._free["CPU"] -= 1
    with pytest.raises(InternalError, match="CPU does not balance"):
        account.check()
    account._free["CPU"] += 1
    account._device_free["0"] = 0
    with pytest.raises(InternalError, match="device 0"):
        account.check()


def test_the_repr_shows_what_is_free() -> None:
    account = ResourceSet({"CPU": 2 * ONE})
    _granted(account, CPU=ONE)
    assert repr(account) == "[ResourceSet: CPU 10000/20000 | 1 grants]"


@pytest.mark.parametrize(
    "fields", [None, [], {1: 1}, {"CPU": 1.5}, {"CPU": -1}, {"CPU": True}, {"CPU": 2**63}]
)
def test_a_malformed_request_is_rejected_when_parsed(fields: object) -> None:
    with pytest.raises(RemoteProtocolError):
        read_request(fields)


def test_parsing_a_request_drops_zero_amounts() -> None:
    assert read_request({"CPU": 5, "disk": 0}) == {"CPU": 5}


class Account(RuleBasedStateMachine):
    """Random operations on a node with 3 CPUs, 2 GPUs and a custom resource."""

    grants = Bundle("grants")

    def __init__(self) -> None:
        super().__init__()
        self.account = ResourceSet({"CPU": 3 * ONE, "GPU": 2 * ONE, "disk": ONE})
        self.held: dict[int, Grant] = {}
        self.lent: set[int] = set()

    @rule(
        target=grants,
        cpu=st.sampled_from([0, 1, 3_333, ONE, 2 * ONE]),
        gpu=st.sampled_from([0, 0, 2_500, 5_000, 7_000, ONE, 2 * ONE]),
        disk=st.sampled_from([0, 0, 4_000]),
    )
    def acquire(self, cpu: int, gpu: int, disk: int) -> Grant | None:
        request = {"CPU": cpu, "GPU": gpu, "disk": disk}
        fits = self.account.fits(request)
        grant = self.account.acquire(request)
        assert fits == (grant is not None)
        if grant is not None:
            self.held[grant.number] = grant
        return grant

    @rule(grant=consumes(grants))
    def release(self, grant: Grant | None) -> None:
        if grant is not None:
            self.account.release(grant)
            del self.held[grant.number]
            self.lent.discard(grant.number)

    @rule(grant=grants)
    def lend(self, grant: Grant | None) -> None:
        if grant is not None and grant.number in self.held:
            self.account.release_cpus(grant)
            self.lent.add(grant.number)

    @rule(grant=grants)
    def reclaim(self, grant: Grant | None) -> None:
        if grant is not None and grant.number in self.held:
            self.account.reacquire_cpus(grant)
            self.lent.discard(grant.number)

    @invariant()
    def balances(self) -> None:
        self.account.check()
        used: Counter[str] = Counter()
        for grant in self.held.values():
            for name, units in grant.amounts.items():
                if not (name == "CPU" and grant.number in self.lent):
                    used[name] += units
        for name, total in self.account.total.items():
            assert self.account.available[name] == max(0, total - used[name])

    @invariant()
    def no_gpu_is_overcommitted(self) -> None:
        shares: Counter[str] = Counter()
        for grant in self.held.values():
            gpu = grant.amounts["GPU"]
            assert len(grant.gpu_ids) == (gpu + ONE - 1) // ONE
            for gpu_id in grant.gpu_ids:
                shares[gpu_id] += min(gpu, ONE)
        assert all(units <= ONE for units in shares.values())

    def teardown(self) -> None:
        for grant in list(self.held.values()):
            self.account.release(grant)
        self.account.check()
        assert self.account.available == self.account.total


TestAccount = Account.TestCase
