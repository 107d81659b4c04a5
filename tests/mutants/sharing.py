"""Mutants of dominant resource fairness, its reservations and the grants of restarts."""

from tests.mutants.fault import Fault

SHARING = (
    Fault(
        "sharing: shares do not count",
        "brokers/scheduling/fair_share.py",
        "return precedence, share, claim.turn",
        "return precedence, 0.0, claim.turn",
        "tests/brokers/scheduling/test_fair_share.py -k paper",
    ),
    Fault(
        "sharing: nothing is reserved",
        "brokers/scheduling/fair_share.py",
        "if first.job == later.job and not first.is_urgent:",
        "if True:",
        "tests/brokers/scheduling/test_fair_share.py -k bounded",
    ),
    Fault(
        "sharing: a job that is alone always reserves",
        "brokers/scheduling/fair_share.py",
        "if first.job == later.job and not first.is_urgent:",
        "if False:",
        "tests/brokers/scheduling/test_fair_share.py -k alone",
    ),
    Fault(
        "sharing: CPUs are reserved first",
        "brokers/scheduling/fair_share.py",
        "(is_cpu(each), each)",
        "(not is_cpu(each), each)",
        "tests/brokers/scheduling/test_fair_share.py -k lacks_a_gpu",
    ),
    Fault(
        "sharing: a claim that never fits reserves",
        "brokers/scheduling/fair_share.py",
        "if not holders.fits_soon(first.needs, first.parts, age_max_s):",
        "if False:",
        "tests/sim/test_sharing.py -k cannot_fit",
    ),
    Fault(
        "sharing: a reservation holds back children",
        "brokers/scheduling/fair_share.py",
        "later.is_nested or later.is_recovery",
        "False",
        "tests/sim/test_sharing.py -k children",
    ),
    Fault(
        "sharing: a reservation counts on endless tasks",
        "brokers/scheduling/holders.py",
        "PATIENCE_S = 5.0",
        "PATIENCE_S = 500.0",
        "tests/sim/test_sharing.py -k gives_up",
    ),
    Fault(
        "sharing: a reservation never counts on long tasks",
        "brokers/scheduling/holders.py",
        "self._patience_s[job] = patience_s",
        "pass",
        "tests/sim/test_sharing.py -k outlasts",
    ),
    Fault(
        "sharing: claims do not age",
        "brokers/scheduling/claims.py",
        "0, not self.is_served(claim)",
        "0, False",
        "tests/brokers/scheduling/test_fair_share.py -k bounded",
    ),
    Fault(
        "sharing: actors shut out earlier tasks",
        "brokers/scheduling/claims.py",
        "if not claim.holds:",
        "if True:",
        "tests/sim/test_sharing.py -k shut_out",
    ),
    Fault(
        "sharing: a slow worker keeps its resources",
        "brokers/scheduling/claims.py",
        "is_late and not state.has_idle(env)",
        "False",
        "tests/brokers/scheduling/test_fair_share.py -k packages",
    ),
    Fault(
        "sharing: a restart loses its resources",
        "brokers/handlers/process_death.py",
        "actor=restarting",
        'actor=b""',
        "tests/sim/test_sharing.py -k restarting",
    ),
    Fault(
        "sharing: a restart shares its GPU",
        "brokers/scheduling/kept_grants.py",
        "self._has_processes(kept.worker)",
        "False",
        "tests/brokers/scheduling/test_fair_share.py -k same_gpu",
    ),
    Fault(
        "sharing: no group waits at the nodes",
        "brokers/placement_groups/coordinator.py",
        "if not found and may_wait:",
        "if False:",
        "tests/sim/test_sharing.py -k another_job",
    ),
)
