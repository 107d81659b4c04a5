"""Finds the function of a source text that another Python has compiled to a stored code object.

The text has the hash that was stored with the code. That is no proof yet: releases before 0.7 have
recorded the hash of the file at each commit, even for a lambda from before an edit. A function
therefore matches only if the stored instructions fit its syntax tree. Each has the position of a
node and that node's name, literal or operator, each operation of the function has one, and the
jumps fit the conditions. The function may have moved to another line.

The check reads no bytecode of this Python, so new optimizations of the compiler cannot fail it.
"""

import __future__

import ast
import contextlib
import inspect
import re
import warnings
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import lru_cache
from types import CodeType
from typing import Any

from zray.protocol import knobs

from .stored_conditions import Conditions
from .stored_operands import (
    VERSIONS,
    Instruction,
    Operand,
    Span,
    StoredCode,
    constant,
    instructions_of,
    span_of,
    spans_of,
)

_KINDS = (
    inspect.CO_VARARGS
    | inspect.CO_VARKEYWORDS
    | inspect.CO_GENERATOR
    | inspect.CO_COROUTINE
    | inspect.CO_ASYNC_GENERATOR
)
_VERSION_SCOPES = re.compile(r"(<(list|set|dict)comp>|<locals>|<generic parameters of \w+>)\.")
"""The parts of a qualified name that differ between versions."""
_OPERATIONS = (ast.Name, ast.Attribute, ast.Call, ast.Subscript, ast.BinOp)
_LITERAL_PARTS = (
    *(ast.Constant, ast.Tuple, ast.List, ast.Set, ast.Slice, ast.Subscript, ast.BinOp),
    *(ast.UnaryOp, ast.operator, ast.unaryop, ast.Load),
)
_FOLDING_ERRORS = (ArithmeticError, LookupError, TypeError, ValueError)
"""No compiler folds an expression that raises."""
_DICT_PART_LEN = 15
"""A compiler builds a longer dict, or that of more keyword arguments, in several parts."""
_Operands = dict[Span, set[Operand]]


class CompiledText:
    """The code objects and the syntax tree of one source text."""

    def __init__(self, text: str, filename: str, flags: int) -> None:
        flags |= ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        with warnings.catch_warnings(action="ignore"):  # The user may have edited it long ago.
            tree = ast.parse(text, filename)
            self.codes = [*nested_in(compile(tree, filename, "exec", flags, dont_inherit=True))]
        self._by_name = defaultdict[str, list[CodeType]](list)
        for code in self.codes:
            self._by_name[_VERSION_SCOPES.sub("", code.co_qualname)].append(code)
        self._nodes: dict[Span, list[ast.AST]] = {}
        self._loose = set[ast.AST]()
        """The nodes that a compiler may drop or rewrite, such as an annotation."""
        self._strings: list[Span] = []
        """The f-strings, in which Python 3.11 has other positions."""
        self._variables = defaultdict[tuple[int, str], list[Span]](list)
        """The positions of each name in each line."""
        self._outer_iterables = set[Span]()
        """The code around a generator expression evaluates these, but both have the position."""
        for node in ast.walk(tree):
            if type(node) is ast.GeneratorExp:
                self._outer_iterables.update(_spans_of_node(node.generators[0].iter))
            self._loose.update(_loose_parts(node))
            for span in _spans_of_node(node):
                self._nodes.setdefault(span, []).append(node)
                if type(node) is ast.Name:
                    self._variables[span.line, node.id].append(span)
                if type(node) is ast.JoinedStr:
                    self._strings.append(span)
        self._conditions = Conditions(tree, self._variables)

    def find(self, family: list[StoredCode], python: str) -> CodeType | None:
        """Return the code object that matches a stored one, or None if there is no single one.

        Args:
            family: the stored code, and then the nested code that has no match of its own, such as
                the comprehensions of Python 3.11.
            python: the version that has compiled it. Release 0.1 has recorded "".
        """
        stored = family[0]
        versions = [python if python in VERSIONS else VERSIONS[-1]] if python else VERSIONS[:3]
        found = [
            code
            for code in self._by_name.get(_VERSION_SCOPES.sub("", stored.co_qualname), ())
            if _signature_of(code) == _signature_of(stored)
            if _names_of([code]) <= _names_of(family)  # The pickle has only those globals.
            if any(self._fits(code, family, version) for version in versions)
        ]
        found = [code for code in found if code.co_firstlineno == stored.co_firstlineno] or found
        bodies = {code.replace(co_firstlineno=1, co_linetable=b"") for code in found}
        return found[0] if len(bodies) == 1 else None

    def _fits(self, code: CodeType, family: list[StoredCode], python: str) -> bool:
        moved_by = code.co_firstlineno - family[0].co_firstlineno
        try:
            instructions = [[*instructions_of(each, python, moved_by)] for each in family]
        except IndexError:  # Release 0.1 has run on another of its versions.
            return False
        operands = self._operands_of(family, instructions)
        matched = {nested for each in family for nested in nested_in(each)}
        codes = (code, *(each for each in nested_in(code) if each not in matched))
        own = {x for each in codes for x in spans_of(each) if x and self._is_part_of(each, x)}
        if not operands:  # Some versions keep no position for `lambda: 0`, or `def f(): pass`.
            return self._results_at(own) <= {
                *map(constant, family[0].co_consts[-1:]),
                constant(...),
            }
        strings = self._strings if python == VERSIONS[0] else []
        long_strings = (each for each in strings if each.line != each.end_line)
        inexact_lines = {x for each in long_strings for x in range(each.line, each.end_line + 1)}
        unknown = [x for x in operands if x not in self._nodes and x.line not in inexact_lines]
        return (
            (code.co_name.isidentifier() or not own.isdisjoint(operands))  # Lambdas share lines.
            and all(any(string.contains(span) for string in strings) for span in unknown)
            and all(self._has_operands(span, stored) for span, stored in operands.items())
            and self._has_operations(own - operands.keys(), operands, inexact_lines)
            and all(map(self._conditions.allow, instructions))
        )

    def _results_at(self, spans: set[Span]) -> set[Operand | None]:
        """Return the constants of the expressions at some positions, and None for any other."""
        nodes = (self._nodes.get(span, [ast.Pass()])[-1] for span in spans)
        return {_literal_of(node) for node in nodes if type(node) is not ast.Pass}

    def _operands_of(self, family: list[StoredCode], codes: list[list[Instruction]]) -> _Operands:
        found = _Operands()
        for code, instructions in zip(family, codes, strict=True):
            for span, _kind, _argument, operands, _offset in instructions:
                if span is not None and self._is_part_of(code, span):
                    found.setdefault(span, set()).update(operands)
        return found

    def _is_part_of(self, code: CodeType | StoredCode, span: Span) -> bool:
        return code.co_name != "<genexpr>" or span not in self._outer_iterables

    def _has_operands(self, span: Span, stored: set[Operand]) -> bool:
        """Return whether the stored operands at a position are those of the nodes there."""
        kinds = {each.kind for each in stored}
        nodes = [node for node in self._nodes.get(span, ()) if node not in self._loose]
        if "constant" in kinds and any(_is_empty_display(node) for node in nodes):
            return "display" in kinds
        # The load of a pair of variables has only the position of the first.
        is_load = any(type(node) is ast.Name and type(node.ctx) is ast.Load for node in nodes)
        seconds = [each.text for each in stored if is_load and each.kind == "second name"]
        if any({*self._variables[span.line, name]} <= {span} for name in seconds):
            return False
        expected = (each for node in nodes for each in _operands_of_node(node, stored))
        return all(each in stored or each.kind not in kinds for each in expected)

    def _has_instruction(self, node: ast.AST) -> bool:
        """Return whether each version gives a node an instruction, unless it folds a constant."""
        if type(node) is ast.UnaryOp:
            return not (node in self._conditions.without_value or node.operand in self._loose)
        return isinstance(node, _OPERATIONS) and node not in self._loose

    def _has_operations(self, spans: set[Span], operands: _Operands, skipped: set[int]) -> bool:
        """Return whether stored code explains the operations at positions that it lacks."""
        seconds = {
            (span.line, each.text)
            for span, stored in operands.items()
            for each in stored
            if each.kind == "second name"
        }
        for span in spans:
            for node in self._nodes.get(span, ()):
                if not self._has_instruction(node) or span.line in skipped:
                    continue
                is_second = type(node) is ast.Name and (span.line, node.id) in seconds
                is_elsewhere = any(each in operands for each in _spans_of_node(node))
                if not (is_second or is_elsewhere or _literal_of(node)):
                    return False
        return True


@lru_cache(maxsize=knobs.memoized(8))
def _compiled(text: bytes, filename: str, flags: int) -> CompiledText | None:
    try:
        return CompiledText(text.decode("utf-8", "surrogatepass"), filename, flags)
    except SyntaxError, ValueError:
        return None


def compiled(text: bytes, filename: str, code_flags: int) -> CompiledText | None:
    """Compile a text, or return None if it is not valid in this Python.

    Args:
        code_flags: those of one of its code objects. A notebook's cell inherits future imports.
    """
    return _compiled(text, filename, code_flags & __future__.annotations.compiler_flag)


def nested_in(code: CodeType | StoredCode) -> Iterator[CodeType]:
    """Yield the code objects among the constants of a code object, at any depth."""
    for value in code.co_consts:
        if type(value) is CodeType:
            yield value
            yield from nested_in(value)


def _signature_of(code: CodeType | StoredCode) -> tuple[Any, ...]:
    counts = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount
    parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    return counts, parameters, code.co_flags & _KINDS, code.co_freevars


def _names_of(codes: Iterable[CodeType | StoredCode]) -> set[str]:
    """Return the globals and attributes that some code uses. The compiler adds the special ones."""
    names = (name for code in codes for each in (code, *nested_in(code)) for name in each.co_names)
    return {name for name in names if not (name.startswith("__") and name.endswith("__"))}


def _spans_of_node(node: Any) -> Iterator[Span]:
    """Yield the positions that the instructions of a node may have."""
    if not hasattr(node, "end_lineno"):
        return
    yield (span := span_of(node))
    if type(node) is ast.DictComp and node.value is not None:
        yield span_of(node.key, node.value)
    attribute = node.func if type(node) is ast.Call else node
    if type(attribute) is ast.Attribute and attribute.end_lineno != node.lineno:
        # In a chain of several lines, the position begins at the name of the attribute.
        column = (attribute.end_col_offset or 0) - len(attribute.attr)
        yield span._replace(line=attribute.end_lineno or 0, column=column)


def _loose_parts(node: Any) -> Iterator[ast.AST]:
    for field in ("annotation", "returns"):
        yield from ast.walk(getattr(node, field, None) or ast.Pass())
    # A compiler drops a constant condition or statement, and loops over a tuple in place of a list.
    parts = [getattr(node, "test", None), node.value if type(node) is ast.Expr else None]
    parts += node.values if type(node) is ast.BoolOp else ()
    yield from (part for part in parts if part is not None and _is_literal(part))
    match node:
        case ast.Name("__debug__"):
            yield node
        case ast.UnaryOp(
            ast.Not(), ast.Compare(ops=[ast.Is() | ast.IsNot() | ast.In() | ast.NotIn()])
        ):
            yield node.operand  # It may become the opposite comparison.
        case _:
            pass
    containers = [getattr(node, "iter", None), *getattr(node, "comparators", ())]
    yield from (each for each in containers if type(each) is ast.List and not _is_literal(each))


def _is_literal(node: ast.AST | None) -> bool:
    return isinstance(node, ast.expr) and all(isinstance(x, _LITERAL_PARTS) for x in ast.walk(node))


def _is_empty_display(node: ast.AST) -> bool:
    return isinstance(node, ast.List | ast.Dict) and ast.unparse(node) in ("[]", "{}")


def _literal_of(node: Any) -> Operand | None:
    """Return the constant into which a compiler may fold an expression, or None."""
    if _is_literal(node):
        with contextlib.suppress(*_FOLDING_ERRORS), warnings.catch_warnings(action="ignore"):
            index = ast.Expression(ast.Subscript(ast.Name("_"), node))
            value = eval(compile(ast.fix_missing_locations(index), "", "eval"), {"_": _Index()})
            if type(value) in (list, set):
                value = tuple(value) if type(value) is list else frozenset(value)
            return constant(value)
    return None


class _Index:
    """Returns each index, so that an expression may be a slice."""

    def __getitem__(self, index: Any) -> Any:
        return index


def _operands_of_node(node: ast.AST, stored: set[Operand]) -> Iterator[Operand]:
    """Yield the operands that the instructions of a node have, if they have any of that kind."""
    constants = [each.text for each in stored if each.kind == "constant"]
    if constants == ["None"] and type(node) is not ast.Constant:
        constants = []  # The compiler loads it for an omitted bound, or to clear a variable.
        if isinstance(getattr(node, "ctx", None), ast.Store):
            return
    has_tuple = any(text.startswith("(") for text in constants)
    is_folded = has_tuple or "display" not in {each.kind for each in stored}
    if constants and is_folded and (literal := _literal_of(node)):
        yield literal
        return
    yield from _names_and_operators(node)
    if has_tuple and 0 < len(keys := _keys_of(node)) <= _DICT_PART_LEN:
        yield constant(keys)
    if constants and type(node) is ast.Return and (literal := _literal_of(node.value)):
        yield literal
    if type(node) is ast.JoinedStr:
        for part in node.values:
            yield from _operands_of_node(part, stored)


def _names_and_operators(node: ast.AST) -> Iterator[Operand]:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) if not name.startswith("__"):
            yield Operand("name", name)
        case ast.BinOp(op=operator) | ast.AugAssign(op=operator) | ast.UnaryOp(op=operator):
            if type(operator) is not ast.Not:
                yield Operand("operator", type(operator).__name__)
        case ast.Compare(ops=operators):
            yield from (Operand("operator", type(each).__name__) for each in operators)
        case ast.List(elts=items) | ast.Tuple(elts=items) | ast.Set(elts=items):
            if ast.Starred not in map(type, items):
                yield Operand("display", type(node).__name__)
        case ast.Dict() | ast.Constant():  # No stored display equals the one of a constant.
            yield Operand("display", type(node).__name__)
        case ast.FormattedValue(conversion=conversion) if conversion > 0:
            yield Operand("conversion", chr(conversion))
        case _:
            pass


def _keys_of(node: Any) -> tuple[Any, ...]:
    """Return the keywords of a call or the keys of a dict, if a compiler knows them all."""
    if type(node) is ast.Call and all(each.arg for each in node.keywords):
        return tuple(each.arg for each in node.keywords)
    keys: list[Any] = node.keys if type(node) is ast.Dict else []
    return tuple(key.value for key in keys) if {*map(type, keys)} == {ast.Constant} else ()
