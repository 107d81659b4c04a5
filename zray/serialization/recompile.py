"""Finds the function of a source text that another Python has compiled to a stored code object.

The text has the hash that was stored with the code. That is no proof yet: releases before 0.7 have
recorded the hash of the file at each commit, even for a lambda from before an edit. A function
therefore matches only if its parameters, variables, names, literals and operators equal the stored
ones, at the same columns. It may have moved to another line.

The check does not decode the stored bytecode. For each instruction that this Python compiles, it
looks for the same operand among the arguments of the stored instructions at that position.
"""

import __future__

import ast
import dis
import inspect
import re
import warnings
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import pairwise
from operator import itemgetter
from types import CodeType
from typing import Any, NamedTuple

from zray.protocol import knobs

_KINDS = (
    inspect.CO_VARARGS
    | inspect.CO_VARKEYWORDS
    | inspect.CO_GENERATOR
    | inspect.CO_COROUTINE
    | inspect.CO_ASYNC_GENERATOR
)
_VERSION_SCOPES = re.compile(r"(<(list|set|dict)comp>|<locals>|<generic parameters of \w+>)\.")
"""The parts of a qualified name that differ between versions."""
_VARIABLE_LOADS = re.compile(r"LOAD_(FAST(?!_AND_CLEAR).*|DEREF)")
_IMMEDIATE_LOADS = ("LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT")
"""The argument of these instructions stands for a constant that `co_consts` lacks."""
_CONSTANT_LOADS = ("LOAD_CONST", *_IMMEDIATE_LOADS)
_PLAIN_LITERALS = (int, float, str, bytes)
"""All versions load a constant of these types with one instruction at its position."""
_GENERATOR = "<genexpr>"
_LOOKALIKES = (
    *("BUILD_LIST", "BUILD_MAP", "BUILD_SET", "BUILD_TUPLE", "UNARY_INVERT", "UNARY_NEGATIVE"),
)
"""Only their opcodes tell these instructions apart, as in `[]` and `{}`."""
_CACHE = 0
"""The opcode that fills the space after an instruction."""


class _Encoding(NamedTuple):
    """How one version of Python encodes the arguments of its instructions."""

    lookalikes: tuple[int, ...]
    """The opcodes of _LOOKALIKES."""
    comparison_shift: int = 5
    attribute_shift: int = 1
    pair_loads: tuple[int, ...] = ()
    """The opcodes that load two variables, with one index in each half of the argument."""
    has_immediates: bool = True


_ENCODINGS = {
    "3.11": _Encoding((103, 105, 104, 102, 15, 11), 0, 0, has_immediates=False),
    "3.12": _Encoding((103, 105, 104, 102, 15, 11), 4, has_immediates=False),
    "3.13": _Encoding((47, 48, 49, 52, 41, 42), pair_loads=(88,), has_immediates=False),
    "3.14": _Encoding((46, 47, 48, 51, 40, 41), pair_loads=(87, 89)),
    "3.15": _Encoding((44, 45, 46, 49, 38, 39), pair_loads=(86, 88)),
}
"""A later version reads as the last one. Release 0.1 has not recorded its version."""


class StoredCode(NamedTuple):
    """The arguments of CodeType(), as each Python from 3.11 on has pickled them."""

    co_argcount: int
    co_posonlyargcount: int
    co_kwonlyargcount: int
    co_nlocals: int
    co_stacksize: int
    co_flags: int
    co_code: bytes
    co_consts: tuple[Any, ...]
    """The nested code objects are already those of this Python."""
    co_names: tuple[str, ...]
    co_varnames: tuple[str, ...]
    co_filename: str
    co_name: str
    co_qualname: str
    co_firstlineno: int
    co_linetable: bytes
    co_exceptiontable: bytes
    co_freevars: tuple[str, ...]
    co_cellvars: tuple[str, ...]


_Span = tuple[Any, ...]
"""The first line, the last line, the first column and the last column of an instruction."""


class _Argument(NamedTuple):
    """The lowest byte of the argument of a stored instruction, with its context."""

    byte: int
    opcode: int
    code: StoredCode

    def constants(self) -> tuple[Any, ...]:
        """Return the constants of which the byte may be the index."""
        return self.code.co_consts[self.byte :: 256]

    def may_load(self, names: tuple[str, ...], encoding: _Encoding) -> bool:
        """Return whether the instruction may load a variable, or begin the load of a pair."""
        code = self.code
        variables = [*dict.fromkeys((*code.co_varnames, *code.co_cellvars)), *code.co_freevars]
        indices = divmod(self.byte, 16) if self.opcode in encoding.pair_loads else (self.byte,)
        return all(name in variables[at::256] for name, at in zip(names, indices, strict=False))


class CompiledText:
    """The code objects of one source text."""

    def __init__(self, text: str, filename: str, flags: int) -> None:
        flags |= ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        with warnings.catch_warnings(action="ignore"):  # The user may have edited it long ago.
            tree = ast.parse(text, filename)
            self.codes = [*nested_in(compile(tree, filename, "exec", flags, dont_inherit=True))]
        self._names: dict[_Span, str] = {
            (node.lineno, node.end_lineno, node.col_offset, node.end_col_offset): node.id
            for node in ast.walk(tree)
            if type(node) is ast.Name
        }
        self._by_name = defaultdict[str, list[CodeType]](list)
        for code in self.codes:
            self._by_name[_VERSION_SCOPES.sub("", code.co_qualname)].append(code)

    def find(self, family: list[StoredCode], python: str) -> CodeType | None:
        """Return the code object that matches a stored one, or None if there is no single one.

        Args:
            family: the stored code, and then the nested code that has no match of its own, such as
                the comprehensions of Python 3.11.
            python: the version that has compiled it, or "" if that is not recorded.
        """
        stored = family[0]
        namesakes = self._by_name.get(_VERSION_SCOPES.sub("", stored.co_qualname), ())
        encodings = [_ENCODINGS.get(python, _ENCODINGS["3.15"])] if python else _ENCODINGS.values()
        found = [
            code
            for code in namesakes
            if _signature_of(code) == _signature_of(stored)
            if any(_has_body(code, family, encoding, self._names) for encoding in encodings)
        ]
        found = [code for code in found if code.co_firstlineno == stored.co_firstlineno] or found
        bodies = {code.replace(co_firstlineno=1, co_linetable=b"") for code in found}
        return found[0] if len(bodies) == 1 else None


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
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield constant
            yield from nested_in(constant)


def _signature_of(code: CodeType | StoredCode) -> tuple[Any, ...]:
    counts = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount
    parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    return counts, parameters, code.co_flags & _KINDS, code.co_freevars


def _names_of(codes: Iterable[CodeType | StoredCode]) -> set[str]:
    """Return the globals and attributes that some code uses. The compiler adds the special ones."""
    names = (name for code in codes for each in (code, *nested_in(code)) for name in each.co_names)
    return {name for name in names if not _is_special(name)}


def _is_special(name: str) -> bool:
    return name.startswith("__") and name.endswith("__")


def _has_body(
    code: CodeType, family: list[StoredCode], encoding: _Encoding, names: dict[_Span, str]
) -> bool:
    if _names_of([code]) != _names_of(family) or any(map(_is_function, family[1:])):
        return False
    arguments = _arguments_by_span(family, code.co_firstlineno - family[0].co_firstlineno)
    literals = _literals_of(each.co_consts for each in family)
    if {"any", "all"} & {*code.co_names}:  # The compiler inlines these calls of a generator.
        literals |= {"True", "False"}
    matched = {id(nested) for each in family for nested in nested_in(each)}
    own = [
        (each, span)
        for each in _instructions_of(code, matched)
        if (span := _span_of(each.positions))
    ]
    if not arguments:  # Python 3.12 keeps no position for a lambda that returns a constant.
        body = [each for each, _span in own if each.opname != "RETURN_VALUE"]
        constants = [each.argval for each in body if each.opname in _CONSTANT_LOADS]
        return not own or (
            constants == [each.argval for each in body]
            and _literals_of([*constants, None]) == literals | {"None"}
        )
    if not own or not _has_same_lookalikes(own, arguments, encoding):
        return False
    # An instruction that loads two variables has only the position of the first.
    spans = {span for _instruction, span in own}
    seconds = {each.argval[1] for each, _span in own if each.opname.count("_FAST") == 2}
    lost = {span: names[span] for span in arguments.keys() - spans if names.get(span) in seconds}
    for span, name in lost.items():
        if not any(each.may_load((name,), encoding) for each in arguments[span]):
            return False
    # The versions differ in the end of a generator expression, so the code around it checks that.
    ends = [max(map(itemgetter(1, 3), each)) for each in ({*spans, *lost}, arguments)]
    if code.co_name != _GENERATOR and ends[0] != ends[1]:
        return False
    return _has_same_operands(own, family, arguments, literals, encoding)


def _has_same_operands(
    own: list[tuple[dis.Instruction, _Span]],
    family: list[StoredCode],
    arguments: dict[_Span, list[_Argument]],
    literals: set[str],
    encoding: _Encoding,
) -> bool:
    # Python 3.12 and 3.13 load `a, b = 1, 2` as a tuple.
    tuples = _literals_of(x for each in family for x in each.co_consts if type(x) is tuple)
    counts = Counter(span for each, span in own if each.opname != "RETURN_VALUE")
    definitions = {span for each, span in own if each.opname == "MAKE_FUNCTION"}
    for (instruction, span), (following, _span) in pairwise([*own, own[0]]):
        stored, operand = arguments.get(span, []), instruction.argval
        is_constant = instruction.opname in _CONSTANT_LOADS
        if type(operand) is CodeType:
            is_same = bool(stored) or operand.co_name != _GENERATOR
        elif span in definitions:
            is_same = True  # The versions give a nested function different cells.
        elif is_constant and type(operand) in (tuple, slice) and (alike := _alike(operand, stored)):
            is_same = repr(operand) in alike
        elif is_constant and counts[span] > 1:  # It is a part, such as one of an f-string.
            is_same = any(_is_stored(instruction, x, literals, encoding) for x in ([], stored))
        elif is_constant and not stored and type(operand) in (int, float):
            # Python 3.12 and 3.13 return a constant with the position of the statement.
            is_same = repr(operand) in (literals if following.opname == "RETURN_VALUE" else tuples)
        else:
            is_same = _is_stored(instruction, stored, literals, encoding)
        if not is_same:
            return False
    return True


def _alike(operand: Any, arguments: list[_Argument]) -> list[str]:
    """Return the repr() of the stored constants at a position that have the type of an operand."""
    return [repr(x) for each in arguments for x in each.constants() if type(x) is type(operand)]


def _instructions_of(code: CodeType, matched: set[int]) -> Iterator[dis.Instruction]:
    """Yield the instructions of a function and of its unmatched classes, but not the compiler's."""
    instructions = [*dis.get_instructions(code)]
    for instruction, following in pairwise([*instructions, instructions[0]]):
        if not (following.opname == "STORE_NAME" and _is_special(following.argval)):
            yield instruction
    for nested in code.co_consts:
        is_class = type(nested) is CodeType and not nested.co_flags & inspect.CO_OPTIMIZED
        if is_class and id(nested) not in matched:
            yield from (x for x in _instructions_of(nested, matched) if x.argrepr != "None")


def _has_same_lookalikes(
    own: list[tuple[dis.Instruction, _Span]],
    arguments: dict[_Span, list[_Argument]],
    encoding: _Encoding,
) -> bool:
    names = dict(zip(encoding.lookalikes, _LOOKALIKES, strict=True))
    opnames = defaultdict[_Span, set[str]](set)
    for instruction, span in own:
        opnames[span] |= {instruction.opname}.intersection(_LOOKALIKES)
    loops = {span for instruction, span in own if instruction.opname == "GET_ITER"}
    for span, new in opnames.items():
        stored = {names[each.opcode] for each in arguments.get(span, ()) if each.opcode in names}
        # The versions build calls, iterables and constants in different ways, but not `[]` or `-x`.
        is_plain = (span[0], span[2] + 2) == (span[1], span[3]) or "UNARY_NEGATIVE" in new
        if new != stored and (
            is_plain or (new and stored and not new & stored and span not in loops)
        ):
            return False
    return True


def _is_function(code: StoredCode) -> bool:
    """Return False for the body of a class, and for a scope that only some versions have."""
    is_own_scope = code.co_name == "__annotate__" or _VERSION_SCOPES.match(f"{code.co_name}.")
    return bool(code.co_flags & inspect.CO_OPTIMIZED) and not is_own_scope


def _span_of(positions: Any) -> _Span:
    """Return () for an instruction that stands for no part of the text."""
    return (*positions,) if positions[3] else ()


def _arguments_by_span(family: list[StoredCode], moved_by: int) -> dict[_Span, list[_Argument]]:
    found: dict[_Span, list[_Argument]] = {}
    for code in family:
        first_line = code.co_firstlineno + moved_by
        # Any code object can decode the table, whose format is the same from Python 3.11 on.
        table = _span_of.__code__.replace(co_linetable=code.co_linetable, co_firstlineno=first_line)
        units = zip(table.co_positions(), code.co_code[::2], code.co_code[1::2], strict=False)
        for positions, opcode, byte in units:
            if opcode != _CACHE and (span := _span_of(positions)):
                found.setdefault(span, []).append(_Argument(byte, opcode, code))
    return found


def _literals_of(constants: Iterable[Any]) -> set[str]:
    """Return the repr() of each literal among some constants, also inside a tuple or a slice."""
    found = set[str]()
    for constant in constants:
        if type(constant) in (tuple, frozenset):
            found |= _literals_of(constant)
        elif type(constant) is slice:
            found |= _literals_of({constant.start, constant.stop, constant.step} - {None})
        elif type(constant) is not CodeType and not callable(constant):
            found.add(repr(constant))
    return found


def _is_stored(
    instruction: dis.Instruction,
    arguments: list[_Argument],
    literals: set[str],
    encoding: _Encoding,
) -> bool:
    """Return whether the stored arguments at the position of an instruction have its operand."""
    opname, operand = instruction.opname, instruction.argval
    raw = {each.byte for each in arguments}
    if opname in _IMMEDIATE_LOADS and encoding.has_immediates and instruction.arg in raw:
        return True
    if opname in _CONSTANT_LOADS and arguments and type(operand) in _PLAIN_LITERALS:
        return repr(operand) in _alike(operand, arguments)
    if opname in _CONSTANT_LOADS:
        return _literals_of([operand]) <= literals
    if opname == "BINARY_OP":  # A subscript had an instruction of its own before Python 3.14.
        return instruction.arg in raw or (instruction.argrepr == "[]" and bool(raw))
    if opname == "COMPARE_OP":
        return dis.cmp_op.index(operand) in {byte >> encoding.comparison_shift for byte in raw}
    if type(operand) is str and _is_special(operand):
        return True
    if _VARIABLE_LOADS.fullmatch(opname):
        names: Any = operand if type(operand) is tuple else (operand,)
        loads = [each.may_load(names, encoding) for each in arguments]
        return any(loads) or not loads
    shift = {"LOAD_GLOBAL": 1, "LOAD_ATTR": encoding.attribute_shift, "STORE_ATTR": 0}.get(opname)
    return shift is None or any(
        operand in each.code.co_names[each.byte >> shift :: 256 >> shift] for each in arguments
    )
