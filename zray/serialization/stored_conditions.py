"""Compares the conditional jumps of another Python's code with the conditions of a source text.

`and`, `or`, `not` and `is None` may have no instruction of their own, but only decide when a jump
is taken. The code after a jump shows where one result of its condition leads. The text must not
lead there for the other result.
"""

import ast
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from .stored_operands import Instruction, Span, span_of

_FALLS_THROUGH = {"if true": False, "if false": True, "if none": False, "if not none": True}
"""The result of its test for which each kind of jump is not taken."""
_EXITS = ("forward", "exit", "raise", "returned constant", *_FALLS_THROUGH)
_NOT_IMPLEMENTED = ("common", 1)
"""This instruction loads the exception that the compiler's own code for annotations raises."""
_TEST_DISTANCE = 3
"""The instructions from a test to its jump: the test, a copy of its result and a conversion."""


class _Targets(NamedTuple):
    """The parts of the text that run next for each result of a condition, if they are known."""

    if_false: Span | None
    if_true: Span | None


class Conditions:
    """The conditions of one syntax tree.

    Args:
        variables: the positions of each name in each line.
    """

    def __init__(self, tree: ast.AST, variables: dict[tuple[int, str], list[Span]]) -> None:
        self._variables = variables
        self._tests: dict[Span, _Targets] = {}
        self._none_tests: dict[Span, _Targets] = {}
        """For `x is None`, by the position of x."""
        self._negations: dict[Span, bool] = {}
        """Whether each test of identity or membership is `is not` or `not in`."""
        self._continues = set[Span]()
        self._raises = set[Span]()
        """The raise statements, and the assertions with a variable, which no compiler drops."""
        self._raising_lines = set[int]()
        self.without_value = set[ast.AST]()
        """The logical operators that need no instruction, because they only decide a jump."""
        for node in ast.walk(tree):  # It visits the outer nodes first, which know more.
            match node:
                case ast.If(test, body, orelse) | ast.While(test, body, orelse):
                    self._add_test(test, _Targets(_span_of_block(orelse), _span_of_block(body)))
                case ast.IfExp(test, body, orelse):
                    self._add_test(test, _Targets(span_of(orelse), span_of(body)))
                case ast.Assert(test):
                    self._add_test(test, _Targets(span_of(node), None))
                    if ast.Name in map(type, ast.walk(test)):
                        self._raises.add(span_of(node))
                    self._raising_lines.update(range(node.lineno, span_of(node).end_line + 1))
                case ast.Raise():
                    self._raises.add(span_of(node))
                    self._raising_lines.add(node.lineno)
                case ast.match_case(guard=ast.expr() as test, body=body):
                    self._add_test(test, _Targets(None, _span_of_block(body)))
                case (
                    ast.ListComp(item)
                    | ast.SetComp(item)
                    | ast.GeneratorExp(item)
                    | ast.DictComp(item)
                ):
                    self._add_filters(node.generators, item)
                case ast.Compare(ops=[ast.Is() | ast.IsNot() | ast.In() | ast.NotIn() as operator]):
                    self._negations[span_of(node)] = type(operator) in (ast.IsNot, ast.NotIn)
                case ast.Continue():
                    self._continues.add(span_of(node))
                case ast.BoolOp():
                    self._add(node, _Targets(None, None))
                case _:
                    pass

    def _add_filters(self, loops: list[ast.comprehension], item: ast.expr) -> None:
        for loop, then in zip(loops, [*(each.iter for each in loops[1:]), item], strict=True):
            for test, following in zip(loop.ifs, [*loop.ifs[1:], then], strict=False):
                self._add_test(test, _Targets(None, span_of(following)))

    def _add_test(self, test: ast.expr, targets: _Targets) -> None:
        """Add an expression that only decides a jump, and has no value."""
        self.without_value.update(_logical_parts(test))
        self._add(test, targets)

    def _add(self, test: ast.expr, targets: _Targets) -> None:
        if isinstance(test, ast.BoolOp):
            field = "if_true" if type(test.op) is ast.And else "if_false"
            for value, following in zip(test.values, test.values[1:], strict=False):
                self._add(value, targets._replace(**{field: span_of(following)}))
            self._add(test.values[-1], targets)
            return
        if type(test) is not ast.Constant:  # It has no jump.
            self._tests.setdefault(span_of(test), targets)
        negated = _Targets(targets.if_true, targets.if_false)
        match test:
            case ast.UnaryOp(ast.Not(), operand):
                self._add(operand, negated)
            case ast.Compare(left, [ast.Is() | ast.IsNot() as operator], [ast.Constant(None)]):
                is_negated = type(operator) is ast.IsNot
                self._none_tests.setdefault(span_of(left), negated if is_negated else targets)
            case _:
                pass

    def allow(self, code: Iterable[Instruction]) -> bool:
        """Return False if a jump goes on with code that the text runs for the opposite result."""
        instructions = [each for each in code if each.kind not in ("not taken", "extended")]
        for index, jump in enumerate(instructions):
            if jump.kind not in _FALLS_THROUGH:
                continue
            tests = self._none_tests if "none" in jump.kind else self._tests
            earlier = instructions[max(index - _TEST_DISTANCE, 0) : index]
            if (tested := self._last_test(earlier, tests)) is None:
                continue
            result, following = self._continuation(instructions[index:], tested)
            # A compiler turns `not a in b` into `a not in b`, and keeps the position of `a in b`.
            for span, kind, argument, *_rest in earlier:
                if span == tested and kind in ("Is", "In") and tested in self._negations:
                    result ^= bool(argument) != self._negations[tested]
            own, opposite = tests[tested][result], tests[tested][not result]
            if following is None or opposite is None or not opposite.contains(following):
                continue
            # The target of a failed assertion is the whole statement, which has the others too.
            is_inside = following != tested and tested.contains(following)
            if not (is_inside or (own and own.contains(following))):
                return False
        return self._has_same_raises(instructions)

    def _has_same_raises(self, instructions: list[Instruction]) -> bool:
        """Return False if the text has `return x` where the code has `assert x`, or the reverse."""
        raises = [
            each.span
            for previous, each in pairwise(instructions)
            if each.kind == "raise" and each.span
            if (previous.kind, previous.argument) != _NOT_IMPLEMENTED
        ]
        statements = self._raises.intersection(each.span for each in instructions)
        return all(span.line in self._raising_lines for span in raises) and all(
            any(map(statement.contains, raises)) for statement in statements
        )

    def _last_test(self, earlier: list[Instruction], tests: dict[Span, _Targets]) -> Span | None:
        """Return the position of the condition that these instructions have computed last."""
        for span, kind, _argument, operands, _offset in reversed(earlier):
            if kind == "pair" and span is not None:  # The second variable has no position.
                namesakes = self._variables.get((span.line, operands[1].text), ())
                return min(
                    (each for each in namesakes if each > span and each in tests), default=None
                )
            if kind in _EXITS:
                return None
            if span is not None and span in tests:
                return span
        return None

    def _continuation(self, code: Sequence[Instruction], tested: Span) -> tuple[bool, Span | None]:
        """Return one result of the test of the first instruction, and its next position."""
        result, resumes_at = _FALLS_THROUGH[code[0].kind], 0
        for span, kind, argument, _operands, offset in code[1:]:
            if offset < resumes_at:
                continue
            if kind == "back" and span not in self._continues:
                result = not result  # The jump only skips this instruction, which repeats a loop.
            elif span is not None and (kind == "raise" or not span.contains(tested)):
                return result, span
            elif kind == "forward":  # A chain of comparisons ends with such a jump.
                resumes_at = offset + 1 + argument
            elif kind in _EXITS:
                break
        return result, None


def _logical_parts(test: ast.expr) -> Iterator[ast.expr]:
    match test:
        case ast.BoolOp() | ast.UnaryOp(ast.Not()) | ast.IfExp():
            yield test
            for part in ast.iter_child_nodes(test):
                yield from _logical_parts(part) if isinstance(part, ast.expr) else ()
        case _:
            pass


def _span_of_block(statements: list[Any]) -> Span | None:
    return span_of(statements[0], statements[-1]) if statements else None
