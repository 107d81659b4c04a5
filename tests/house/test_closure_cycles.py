"""No nested function refers to itself, directly or through its siblings.

Such a closure is a reference cycle. It keeps all that it captures, such as code or the buffers of
arrays, until the garbage collector runs, and a busy node may go an hour without a collection.
"""

import ast
import graphlib

from tests.house.sources import PACKAGES, python_files

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def has_closure_cycle(function):
    names = {
        nested.name: {each.id for each in ast.walk(nested) if isinstance(each, ast.Name)}
        for nested in ast.walk(function)
        if isinstance(nested, _FUNCTIONS) and nested is not function
    }
    try:
        graphlib.TopologicalSorter(names).prepare()
    except graphlib.CycleError:
        return True
    return False


def test_no_closure_is_a_reference_cycle():
    cycles = [
        f"{source.name}:{node.lineno}: {node.name}"
        for source in python_files(*PACKAGES)
        for node in source.nodes
        if isinstance(node, _FUNCTIONS) and has_closure_cycle(node)
    ]
    assert not cycles, "make these functions' recursive closures methods"


def test_the_check_finds_mutual_recursion():
    program = "def outer():\n def one(): two()\n def two(): {}()"
    assert has_closure_cycle(ast.parse(program.format("one")).body[0])
    assert not has_closure_cycle(ast.parse(program.format("outer")).body[0])
