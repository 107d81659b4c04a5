"""Each module that reads bytecode, frames or private state names its tests in tests/tiers.py."""

import ast
import re

import pytest

from tests.house.sources import PACKAGES, ROOT, Source, python_files, report
from tests.tiers import INTROSPECTION

_MODULES = {"dis", "opcode"}
_ATTRIBUTES = {
    *("co_code", "co_consts", "co_names", "co_exceptiontable", "get_referents", "get_referrers"),
    *("_current_frames", "_getframe", "currentframe", "walk_stack", "get_stack", "setprofile"),
    *("f_back", "f_code", "f_globals", "f_lasti", "f_locals", "tb_frame", "tb_lasti"),
    *("ag_await", "ag_frame", "cr_await", "cr_frame", "gi_frame", "gi_yieldfrom"),
    # The private names of docs/internals/inferences.md, except those that zray's classes have too.
    *("_fut_waiter", "_log_traceback", "_scheduled", "_enter_task", "_leave_task"),
    *("_get_running_loop", "_set_running_loop", "_is_owned", "_recursion_count", "_run_exitfuncs"),
    *("_DYNAMIC_CLASS_TRACKER_BY_ID", "_extract_code_globals", "_slotnames", "_authkey"),
    *("_inheriting", "_initializing", "_getlines_from_code", "_reloader"),
    *("_backward_hooks", "_untyped_storage"),
}


def inspections(source: Source) -> set[str]:
    """Return the names by which a module inspects. A string counts, because getattr() takes one."""
    found = set()
    for node in source.nodes:
        match node:
            case ast.Attribute(value=ast.Name(id="self")):
                pass  # An object's own attribute is no inspection.
            case ast.Attribute(attr=name) | ast.Constant(value=str(name)):
                found |= {name} & _ATTRIBUTES
            case ast.alias(name=name) | ast.ImportFrom(module=str(name)):
                found |= {name} & (_ATTRIBUTES | _MODULES)
    return found


def names_a_test(entry: str) -> bool:
    file, _, prefix = entry.partition("::")
    path = ROOT / "tests" / file
    if not (path.name.startswith("test_") and path.is_file()):
        return False
    tests = re.findall(r"^(?:async )?def (test_\w+)", path.read_text("utf-8"), re.MULTILINE)
    return any(name.startswith(prefix) for name in tests)


def test_each_module_that_inspects_has_an_entry():
    problems = [
        f"{source.name} uses {', '.join(sorted(names))}: add its tests to INTROSPECTION"
        for source in python_files(*PACKAGES)
        if not INTROSPECTION.get(source.name) and (names := inspections(source))
    ]
    assert not problems, report(problems)


def test_each_entry_names_a_module_and_its_tests():
    problems = [f"{name} does not exist" for name in INTROSPECTION if not (ROOT / name).is_file()]
    problems += [f"{name} has no tests" for name, entries in INTROSPECTION.items() if not entries]
    problems += [
        f"{name}: {entry} names no test"
        for name, entries in INTROSPECTION.items()
        for entry in entries
        if not names_a_test(entry)
    ]
    assert not problems, report(problems)


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("import dis", {"dis"}),
        ("from opcode import opmap", {"opcode"}),
        ("from gc import get_referents", {"get_referents"}),
        ("sys._getframe().f_locals", {"_getframe", "f_locals"}),
        ("getattr(task, '_fut_waiter', None)", {"_fut_waiter"}),
        ("self._scheduled, distance, 'dis'  # f_locals", set()),
    ],
)
def test_the_check_tells_inspections_from_other_code(text, names):
    assert inspections(Source(ROOT / "example.py", text)) == names
