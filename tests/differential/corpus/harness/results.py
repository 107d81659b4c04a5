"""Describes results as text that two processes can compare."""

import sys


def describe(value):
    """Return the type and the whole content of a value."""
    cls = type(value)
    name = cls.__name__
    if getattr(sys.modules.get(cls.__module__), name, cls) is not cls:
        return f"an instance of a copy of {name}"
    if isinstance(value, Exception):
        fields = {key: each for key, each in vars(value).items() if not key.startswith("_")}
        return f"{name}{value.args} {fields}"
    if isinstance(value, dict):
        pairs = (f"{describe(key)}: {describe(each)}" for key, each in value.items())
        return f"{name}({', '.join(pairs)})"
    if isinstance(value, list | tuple):
        return f"{name}({', '.join(map(describe, value))})"
    if isinstance(value, set | frozenset):
        return f"{name}({', '.join(sorted(map(describe, value)))})"
    if hasattr(value, "to_csv"):  # The repr of a table or an array omits rows and digits.
        return f"{name}({value.to_csv()!r}, {str(value.dtypes)!r}, {value.index.dtype})"
    if hasattr(value, "dtype"):
        return f"{name}({value.tolist()}, {value.dtype})"
    return repr(value)


def outcome(raises, function, *args):
    """Describe what a call returns, or its exception if that is an instance of `raises`."""
    try:
        return describe(function(*args))
    except raises as error:
        return f"raises {describe(getattr(error, 'cause', error))}"  # A TaskError has a cause.
