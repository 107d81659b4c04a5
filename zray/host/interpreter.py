"""Tells whether zray knows the bytecode, frames and private state of this interpreter.

They have no public interface, and change with each minor version of Python. On any other version,
each inspection of docs/internals/inferences.md takes its safe branch. Add a version here only after
the tests with the marker `introspection` have passed on it.
"""

import sys

KNOWN_VERSIONS = ((3, 15),)

is_known = sys.implementation.name == "cpython" and sys.version_info[:2] in KNOWN_VERSIONS
"""Read it through the module, so that a test can imitate a later version."""
