"""The tests of tests/cluster/test_lineage.py that need zray's internals."""

from typing import Any

import zray
from tests.cluster.test_lineage import load
from zray.cli.lineage import lineage_of
from zray.state import ask


def test_lineage_finds_a_task_that_the_node_learns_of_during_the_query(node: Any) -> None:
    made = load.remote(1)
    zray.get(made, timeout=20)
    asked = []

    def ask_early(what: str, **arguments: Any) -> Any:
        asked.append(what)
        answer = ask(what, **arguments)
        if what == "lineage" and "why" not in asked:
            answer["rows"] = {}
        return answer

    found = lineage_of(ask_early, made.hex())
    assert found.steps[found.root].kind == "task"
