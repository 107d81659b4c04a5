"""A test cluster has the default node lease, unless its test asks for another one."""

import ast
import inspect

from tests.house.sources import python_files, report
from tests.leases import DEFAULT_LEASE_S, SHORT_LEASE_S
from zray.protocol.limits import NODE_LEASE_S, NODE_LEASE_S_MIN
from zray.testing import Cluster


def test_the_leases_of_the_tests_are_those_of_zray():
    assert (DEFAULT_LEASE_S, SHORT_LEASE_S) == (NODE_LEASE_S, NODE_LEASE_S_MIN)


def test_the_public_test_cluster_keeps_its_released_lease():
    assert inspect.signature(Cluster).parameters["lease_s"].default == 2


def test_no_test_gets_the_short_lease_of_that_cluster_by_accident():
    problems = [
        f"{source.name}:{node.lineno}: pass lease_s; see tests/leases.py"
        for source in python_files("tests")
        if "zray.testing" in source.text
        for node in source.nodes
        if isinstance(node, ast.Call)
        and ast.unparse(node.func) in ("Cluster", "zray.testing.Cluster")
        and not any(each.arg == "lease_s" for each in node.keywords)
    ]
    assert not problems, report(problems)
