"""Reads the names, constants and operators in the bytecode of another Python, by their positions.

recompile.py compares them with a source text. Released versions never change their bytecode, so
this module needs one new column for each new version of Python.
"""

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

VERSIONS = ("3.11", "3.12", "3.13", "3.14", "3.15")
_OPCODES = {
    "variable": (
        "124 125 137 138",
        "124 125 127 137 138",
        "84 85 87 109 110",
        "83 84 86 88 111 112",
        "82 83 85 87 110 111",
    ),
    "pair": ("", "", "88 111 112", "87 89 113 114", "86 88 112 113"),
    "name": (
        "90 95 97 101 106 160",
        "90 95 97 101",
        "92 108 113 114",
        "93 110 115 116",
        "92 109 114 115",
    ),
    "flagged name": ("116", "106 116", "82 91", "80 92", "79 91"),
    "constant": ("100 172", "100 172", "83", "82", "81"),
    "small": ("", "", "", "94", "93"),
    "common": ("", "", "", "81", "80"),
    "binary": ("122", "122", "45", "44", "42"),
    "compare": ("107", "107", "58", "56", "54"),
    "conversion": ("155", "155", "60", "58", "56"),
    "USub": ("11", "11", "42", "41", "39"),
    "Invert": ("15", "15", "41", "40", "38"),
    "List": ("103", "103", "47", "46", "44"),
    "Dict": ("105 156", "105 156", "46 48", "47", "45"),
    "Set": ("104", "104", "49", "48", "46"),
    "Tuple": ("102", "102", "52", "51", "49"),
    "if true": ("112 115 176", "115", "100", "103", "102"),
    "if false": ("111 114 175", "114", "97", "100", "99"),
    "if none": ("129 174", "129", "98", "101", "100"),
    "if not none": ("128 173", "128", "99", "102", "101"),
    "back": ("140", "140", "77", "75", "74"),
    "forward": ("110", "110", "79", "77", "76"),
    "exit": ("83 119", "83 119", "36 102", "35 105", "33 104"),
    "raise": ("130", "130", "101", "104", "103"),
    "not taken": ("", "", "", "28", "26"),
    "returned constant": ("", "121", "103", "", ""),
    "Is": ("117", "117", "76", "74", "73"),
    "In": ("118", "118", "59", "57", "55"),
    "extended": ("144", "144", "71", "69", "67"),
}
"""The opcodes of each kind of instruction in each version. Other instructions have no operand."""
_COMPARISON_SHIFTS = (0, 4, 5, 5, 5)
_COMMON_CONSTANTS = {7: None, 8: "", 9: True, 10: False, 11: -1}
_COMPARISONS = ("Lt", "LtE", "Eq", "NotEq", "Gt", "GtE")
_OPERATORS = (
    *("Add", "BitAnd", "FloorDiv", "LShift", "MatMult", "Mult", "Mod", "BitOr", "Pow", "RShift"),
    *("Sub", "Div", "BitXor"),
) * 2
"""By the argument of the instruction. The second half has the in-place forms."""
_FILLER = 0
"""The opcode that fills the space after an instruction."""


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


class Span(NamedTuple):
    """The position of an instruction or of a node of the syntax tree."""

    line: int
    end_line: int
    column: int
    end_column: int

    def contains(self, other: Span) -> bool:
        starts = (self.line, self.column) <= (other.line, other.column)
        return starts and (other.end_line, other.end_column) <= (self.end_line, self.end_column)


class Operand(NamedTuple):
    """The name, constant or operator that one bytecode instruction uses.

    For an operator or a container literal (a "display"), `text` is the name of its class in the
    module ast, such as "Add" or "List".
    """

    kind: str
    """One of "name", "second name", "constant", "operator", "conversion", "display" and ""."""
    text: str = ""


def span_of(first: Any, last: Any = None) -> Span:
    """Return the position of a node of the syntax tree, or the one from that node to another."""
    last = last or first
    return Span(first.lineno, last.end_lineno, first.col_offset, last.end_col_offset)


def constant(value: Any) -> Operand:
    """Return the operand for a constant. The order of a set does not count."""
    return Operand(
        "constant", repr(sorted(map(repr, value)) if type(value) is frozenset else value)
    )


def spans_of(code: Any, moved_by: int = 0) -> Iterator[Span | None]:
    """Yield the position of each two bytes of some code, or None if they stand for no text."""
    # Any code object can decode the table, whose format is the same in all these versions.
    first_line = code.co_firstlineno + moved_by
    table = spans_of.__code__.replace(co_linetable=code.co_linetable, co_firstlineno=first_line)
    positions: Iterable[Any] = table.co_positions()
    return (Span(*at) if at[3] and (at[0], at[2]) != (at[1], at[3]) else None for at in positions)


class Instruction(NamedTuple):
    """One instruction of stored code."""

    span: Span | None
    kind: str
    """Its row in _OPCODES, or ""."""
    argument: int
    operands: list[Operand]
    offset: int
    """Its position in the bytecode, in the units of two bytes that a jump counts."""


def instructions_of(code: StoredCode, python: str, moved_by: int) -> Iterator[Instruction]:
    """Yield the instructions of stored code, as if its function had moved by some lines."""
    version, high = VERSIONS.index(python), 0
    kinds = {int(each): kind for kind, row in _OPCODES.items() for each in row[version].split()}
    units = zip(spans_of(code, moved_by), code.co_code[::2], code.co_code[1::2], strict=False)
    for offset, (span, opcode, byte) in enumerate(units):
        kind, argument = kinds.get(opcode, ""), high | byte
        high = argument << 8 if kind == "extended" else 0
        if opcode != _FILLER:
            operands = _operands(code, kind, argument, version)
            yield Instruction(span, kind, argument, operands, offset)


def _operands(code: StoredCode, kind: str, argument: int, version: int) -> list[Operand]:
    match kind:
        case "variable" | "pair":
            names = [*dict.fromkeys((*code.co_varnames, *code.co_cellvars)), *code.co_freevars]
            indices = divmod(argument, 16) if kind == "pair" else (argument,)
            return [*map(Operand, ("name", "second name"), (names[index] for index in indices))]
        case "name" | "flagged name":
            return [Operand("name", code.co_names[argument >> (kind != "name")])]
        case "constant" | "returned constant":
            return [constant(code.co_consts[argument])]
        case "small":
            return [constant(argument)]
        case "common" if argument in _COMMON_CONSTANTS:
            return [constant(_COMMON_CONSTANTS[argument])]
        case "binary" if argument < len(_OPERATORS):
            return [Operand("operator", _OPERATORS[argument])]
        case "compare":
            return [Operand("operator", _COMPARISONS[argument >> _COMPARISON_SHIFTS[version]])]
        case "Is" | "In":
            return [Operand("operator", {"Is": "IsNot", "In": "NotIn"}[kind] if argument else kind)]
        case "USub" | "Invert":
            return [Operand("operator", kind)]
        case "conversion":
            return [Operand("conversion", " sra"[argument & 3])]
        case "List" | "Dict" | "Set" | "Tuple":
            return [Operand("display", kind)]
        case _:
            return [Operand("")]
