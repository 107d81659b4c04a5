"""Every limit is declared with its behaviour, has a mark, and has a test that reaches the mark."""

import ast
import re
from collections.abc import Iterator

from tests.house.sources import PACKAGES, Source, python_files, report
from tests.knobs import KINDS, limits, name_of, resolve

_LIKE_A_LIMIT = re.compile(
    r"(^|_)(MAX|KEPT|KEEP|RETAINED|RETENTION|TTL|EXPIRE|EXPIRY|HISTORY|CAPACITY|RING|CACHE)(_|$)"
)
_LEFT_OUT = ("pytest.mark.skip", "pytest.mark.long")


def _calls(source: Source, *functions: str) -> Iterator[ast.Call]:
    if any(function in source.text for function in functions):
        for node in source.nodes:
            if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(functions):
                yield node


def _is_number(node: ast.AST) -> bool:
    """Return whether an expression is arithmetic on numbers and constants."""
    if isinstance(node, ast.BinOp):
        return _is_number(node.left) and _is_number(node.right)
    if isinstance(node, ast.Constant):
        return isinstance(node.value, int | float)
    return isinstance(node, ast.Name) and node.id.isupper()


def _constants(source: Source) -> Iterator[tuple[str, ast.AST, int]]:
    """Yield the name, value and line of each constant, except the operation ReduceOp.MAX."""
    for node in source.nodes:
        if isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None:
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            pairs = [(target, node.value)]
            if isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
                pairs = zip(target.elts, node.value.elts, strict=False)
            for name, value in pairs:
                if isinstance(name, ast.Name) and name.id.isupper() and name.id != "MAX":
                    yield name.id, value, node.lineno


def test_every_constant_that_is_named_like_a_limit_is_declared():
    problems = [
        f"{source.name}:{line}: declare {name} with knobs, at the top level of its module"
        for source in python_files(*PACKAGES)
        for name, value, line in _constants(source)
        if name_of(source.module, name) not in limits()
        and (
            ast.unparse(value).startswith(tuple(f"knobs.{kind}" for kind in KINDS))
            or (_LIKE_A_LIMIT.search(name) and _is_number(value))
        )
    ]
    assert not problems, report(problems)


def test_no_ring_or_cache_has_an_undeclared_size():
    problems = []
    for source in python_files(*PACKAGES):
        for call in _calls(source, "deque", "lru_cache"):
            sizes = [each.value for each in call.keywords if each.arg in ("maxlen", "maxsize")]
            if ast.unparse(call.func).endswith("lru_cache"):
                sizes += call.args[:1]
            problems += [
                f"{source.name}:{call.lineno}: declare the size with knobs"
                for size in sizes
                if isinstance(size, ast.BinOp)
                or (isinstance(size, ast.Constant) and size.value > 1)
            ]
    assert not problems, report(problems)


def test_every_limit_has_a_mark_and_every_mark_a_limit():
    marked, problems = set(), []
    for source in python_files(*PACKAGES):
        for call in _calls(source, "knobs.reached"):
            name = resolve(source.module, ast.literal_eval(call.args[0]))
            marked.add(name)
            if name is None:
                problems.append(f"{source.name}:{call.lineno}: the module has no such limit")
    problems += [
        f"{name}: call knobs.reached() in the branch that handles it"
        for name, limit in limits().items()
        if limit.kind != "tunes" and name not in marked
    ]
    assert not problems, report(problems)


def _reached_in_ci(source: Source) -> Iterator[str]:
    """Yield the limits of the file's tests, except those of tests that CI does not run."""
    for node in source.nodes if "mark.reaches" in source.text else ():
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            markers = [
                (ast.unparse(getattr(each, "func", each)), each) for each in node.decorator_list
            ]
            if not any(name in _LEFT_OUT for name, _marker in markers):
                calls = (marker for name, marker in markers if name == "pytest.mark.reaches")
                yield from (ast.literal_eval(call.args[0]) for call in calls)


def test_every_limit_has_a_test_that_reaches_its_mark():
    tested = {name for source in python_files("tests") for name in _reached_in_ci(source)}
    problems = [f"{name}: no such limit" for name in sorted(tested - limits().keys())]
    problems += [
        f'{name}: write a test with @pytest.mark.reaches("{name}", VALUE)'
        for name, limit in limits().items()
        if limit.kind != "tunes" and name not in tested
    ]
    assert not problems, report(problems)


def _read_at_import(node: ast.AST) -> Iterator[ast.Name]:
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
        children = [node.args, *getattr(node, "decorator_list", ())]
    else:
        children = [] if isinstance(node, ast.Assert) else ast.iter_child_nodes(node)
    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
        yield node
    for child in children:
        yield from _read_at_import(child)


def test_no_module_copies_a_limit_that_has_a_tiny_value():
    """A copy would keep its value in the test's own process, and shrink in all others."""
    constants = {limit.constant for limit in limits().values() if limit.tiny is not None}
    problems = []
    for source in python_files(*PACKAGES):
        copies = [(node.id, node.lineno) for node in _read_at_import(source.tree)]
        copies += [
            (node.name, node.lineno)
            for node in source.nodes
            if isinstance(node, ast.alias) and node.asname not in (None, node.name)
        ]
        for constant, line in copies:
            name = resolve(source.module, constant) if constant in constants else None
            if name is not None and limits()[name].tiny is not None:
                problems.append(f"{source.name}:{line}: read {constant} only inside functions")
    assert not problems, report(problems)
