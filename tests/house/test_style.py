"""Checks the rules of docs/internals/style.md that ruff does not check."""

import ast
import re
from collections.abc import Iterator

from tests.house.sources import PACKAGES, ROOT, Source, python_files, report, walk

BRANCHES_MAX = 25
COLUMNS_MAX = 100
UNFINISHED = re.compile(r"\b(?:TO" r"DO|FIX" r"ME|X" r"XX|HA" r"CK)\b|NotImpl" r"ementedError\b")
PLACES = re.compile(r"/wo" r"rk/|/ro" r"ot/|/ho" r"me/\w")


def functions(source: Source) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    """Yield every function and method of a file, including nested ones."""
    for node in source.nodes:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node


def test_no_line_is_wider_than_100_columns():
    problems = [
        f"{source.name}:{number}: {len(line)} columns"
        for source in python_files()
        for number, line in enumerate(source.text.splitlines(), 1)
        if len(line) > COLUMNS_MAX
    ]
    assert not problems, report(problems)


def test_every_module_begins_with_a_sentence():
    problems = []
    for source in python_files(*PACKAGES):
        lines = source.docstring.splitlines()
        first = lines[0].strip() if lines else ""
        if not first.endswith((".", "?")):
            problems.append(f"{source.name}: begins without a sentence on what it is")
    problems += [
        f"{source.name}: no docstring"
        for source in python_files("tests", "scripts")
        if not source.docstring
    ]
    assert not problems, report(problems)


def test_every_package_lists_its_files_and_no_others():
    problems = []
    for source in python_files(*PACKAGES):
        if source.path.name == "__init__.py":
            folder = source.path.parent
            files = {path.name for path in folder.glob("*.py")} - {"__init__.py"}
            files |= {f"{path.parent.name}/" for path in folder.glob("*/__init__.py")}
            named = set(re.findall(r"\w+(?:\.py|/)", source.docstring))
            rows = set(re.findall(r"^ *(\w+\.py)  ", source.docstring, re.MULTILINE))
            problems += [f"{source.name}: add {name}" for name in sorted(files - named)]
            problems += [f"{source.name}: remove {name}" for name in sorted(rows - files)]
    assert not problems, report(problems)


def test_nothing_is_marked_as_unfinished():
    problems = [
        f"{source.name}:{number}: {line.strip()}"
        for source in python_files()
        for number, line in enumerate(source.text.splitlines(), 1)
        if UNFINISHED.search(line)
    ]
    assert not problems, report(problems)


def test_no_error_is_swallowed():
    """A catch-all handler that does nothing hides bugs."""
    problems = []
    for source in python_files(*PACKAGES, "scripts"):
        for node in source.nodes:
            if isinstance(node, ast.ExceptHandler):
                idle = all(isinstance(line, ast.Pass | ast.Continue) for line in node.body)
                if idle and _catches_all(node.type):
                    problems.append(f"{source.name}:{node.lineno}: except … : pass")
            elif (
                isinstance(node, ast.Call)
                and _is_call_of(node, "suppress")
                and any(_catches_all(argument) for argument in node.args)
            ):
                problems.append(f"{source.name}:{node.lineno}: suppress(Exception)")
    assert not problems, report(problems)


def _catches_all(node: ast.expr | None) -> bool:
    if isinstance(node, ast.Tuple):
        return any(_catches_all(part) for part in node.elts)
    return node is None or (
        isinstance(node, ast.Name) and node.id in ("Exception", "BaseException")
    )


def _is_call_of(node: ast.Call, name: str) -> bool:
    called = node.func
    return (isinstance(called, ast.Attribute) and called.attr == name) or (
        isinstance(called, ast.Name) and called.id == name
    )


def test_no_file_contains_a_developers_local_path():
    texts = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "CHANGELOG.md"]
    texts += [path for path in walk(ROOT / "docs") if path.suffix in (".md", ".svg")]
    texts += [source.path for source in python_files()]
    texts += [path for path in walk(ROOT / "scripts") if path.suffix in ("", ".sh")]
    problems = [
        f"{path.relative_to(ROOT)}:{number}: {line.strip()[:80]}"
        for path in texts
        if path.exists()
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if PLACES.search(line)
    ]
    assert not problems, report(problems)


SHORT_S = 10
"""A busy machine can delay a test by less than this."""
_ELAPSED = re.compile(r"time\.(monotonic|perf_counter|time)\(\) - \w+")


def _time_limits(node: ast.AST) -> list[ast.expr]:
    """Return the expressions with which a statement limits elapsed wall-clock time."""
    if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "wait_until":
        return node.args[1:2] + [each.value for each in node.keywords if each.arg == "timeout_s"]
    if isinstance(node, ast.Assert) and isinstance(node.test, ast.Compare):
        terms = [node.test.left, *node.test.comparators]
        return [
            right
            for left, operator, right in zip(terms, node.test.ops, terms[1:], strict=False)
            if isinstance(operator, ast.Lt | ast.LtE) and _ELAPSED.fullmatch(ast.unparse(left))
        ]
    return []


def test_no_test_asserts_a_short_wall_clock_limit():
    problems = [
        f"{source.name}:{limit.lineno}: assert the cause, or use virtual time"
        for source in python_files("tests")
        for node in source.nodes
        for limit in _time_limits(node)
        if isinstance(limit, ast.Constant) and limit.value < SHORT_S
    ]
    assert not problems, report(problems)


def test_no_test_polls_the_output_that_pytest_captures():
    problems = [
        f"{source.name}:{node.lineno}: readouterr() loses concurrent output; use tests.printed"
        for source in python_files("tests")
        if "readouterr" in source.text and "wait_until" in source.text
        for test in functions(source)
        if test.name.startswith("test_")
        for node in ast.walk(test)
        if node is not test and isinstance(node, ast.Lambda | ast.FunctionDef | ast.While)
        if ".readouterr()" in ast.unparse(node)
    ]
    assert not problems, report(problems)


_BRANCHES = (
    *(ast.If, ast.IfExp, ast.match_case, ast.ExceptHandler),
    *(ast.For, ast.AsyncFor, ast.While, ast.comprehension),
)


def branches(function: ast.AST) -> int:
    """Return the cyclomatic complexity. Nested functions and lambdas count towards it."""
    return 1 + sum(
        len(node.values) - 1 if isinstance(node, ast.BoolOp) else isinstance(node, _BRANCHES)
        for node in ast.walk(function)
    )


def test_boolean_operators_and_lambdas_count_as_branches():
    assert branches(ast.parse("def f(): return 1")) == 1
    assert branches(ast.parse("def f():\n if a and b or c: return [x for x in d]")) == 5
    assert branches(ast.parse("def f(): return lambda: a if b else c")) == 2


def test_no_function_has_more_than_25_branches():
    problems = [
        f"{source.name}:{node.lineno}: {node.name} has {count} branches, and the limit is "
        f"{BRANCHES_MAX}; move a step into a function with a name"
        for source in python_files()
        for node in functions(source)
        if (count := branches(node)) > BRANCHES_MAX
    ]
    assert not problems, report(problems)
