"""Generates random values, mutates them in place, and describes them as comparable text."""

import zlib

import numpy as np

KIB, MIB = 1 << 10, 1 << 20
THRESHOLDS = (512, 2 * KIB, 4 * KIB, 64 * KIB, 256 * KIB, MIB)
"""Sizes at which zray changes how it sends a value."""
SHAPES = ("array", "array", "matrix", "strided", "bytes", "bytearray", "text", "nested", "aliased")
_SCALARS = (None, True, 0, -1, 2**63, -(2**70), 0.5, -0.0, float("inf"), 1j, "", "é", b"", ())
_TEXT_MAX = 160


def random_size(rng):
    """Return a size in bytes, usually close to a threshold. Headers count towards thresholds."""
    draw = rng.random()
    if draw < 0.3:
        return rng.randrange(200)
    if draw < 0.9:
        return rng.choice(THRESHOLDS) + rng.choice((-1, 0, 1, rng.randint(-300, 64)))
    return rng.randrange(3 * MIB)


def random_array(rng, size, dtype="f8"):
    count = size // np.dtype(dtype).itemsize
    return (
        np.random.default_rng(rng.getrandbits(32))
        .integers(100, size=count, dtype="u1")
        .astype(dtype)
    )


def random_value(rng, size, shape):
    """Return a value of about ``size`` bytes. ``shape`` is one of SHAPES, or "scalar"."""
    if shape == "scalar":
        return rng.choice((*_SCALARS, rng.getrandbits(40), np.float32(rng.random())))
    array = random_array(rng, size, rng.choice(("u1", "i4", ">i2", "f4", "f8")))
    match shape:
        case "array":
            return array
        case "matrix":
            return array[: array.size // 4 * 4].reshape(
                (4, array.size // 4), order=rng.choice("CF")
            )
        case "strided":
            return np.repeat(array, 2)[::2]
        case "bytes":
            return array.tobytes()
        case "bytearray":
            return bytearray(array.tobytes())
        case "text":
            return array.tobytes().decode("latin-1")
        case "nested":
            inner = random_value(rng, size // 2, rng.choice(SHAPES))
            return {"head": array[: array.size // 2], "tail": (inner, [rng.choice(_SCALARS), 1])}
        case "aliased":
            shared = [array, 0]
            return [shared, {"again": shared}, array]
    raise ValueError(shape)


def mutate(value):
    """Write to every mutable part of a value, on the first, middle and last page of a buffer."""
    if isinstance(value, bytearray):
        mutate(np.frombuffer(value, "u1"))
    elif isinstance(value, np.ndarray) and value.dtype != object:
        if value.size:
            value.flat[[0, value.size // 2, value.size - 1]] += 1
    elif isinstance(value, dict):
        mutate(tuple(value.values()))
        value["writes"] = value.get("writes", 0) + 1
    elif isinstance(value, list | tuple | np.ndarray):
        for item in value:
            mutate(item)
        if isinstance(value, list):
            value.reverse()
    elif hasattr(value, "write"):
        value.write()
    elif callable(value):
        mutate(value())


def describe(value):
    """Return a short text that reflects a value's types, contents and internal aliasing."""
    text = _describe(value, {})
    return text if len(text) <= _TEXT_MAX else f"{text[:100]}... {_checksum(text.encode())}"


def _checksum(data):
    return f"crc={zlib.crc32(data):08x}"


def _describe(value, seen):
    name = type(value).__name__
    if isinstance(value, list | dict | bytearray | np.ndarray):
        if id(value) in seen:
            return f"alias#{seen[id(value)][0]}"
        seen[id(value)] = (len(seen), value)  # Holding the value keeps its id from being reused.
    if isinstance(value, np.ndarray) and value.dtype != object:
        order = "F" if value.flags.fnc else "C"
        return f"{name}({value.dtype.name} {value.shape} {order} {_checksum(_native(value))})"
    if isinstance(value, bytes | bytearray | str) and len(value) > _TEXT_MAX:
        data = value.encode() if isinstance(value, str) else value
        return f"{name}({len(value)} {_checksum(data)})"
    if isinstance(value, dict):
        return f"{name}{_describe(tuple(value.items()), seen).removeprefix('tuple')}"
    if isinstance(value, list | tuple | np.ndarray):
        return f"{name}[{', '.join(_describe(item, seen) for item in value)}]"
    if hasattr(value, "state"):
        return f"{name}({_describe(value.state(), seen)})"
    if callable(value):
        return f"{value.__name__}() -> {_describe(value(), seen)}"
    return repr(value)


def _native(array):
    """Return the bytes in native order: numpy's own pickles do not always keep the byte order."""
    return np.ascontiguousarray(array, array.dtype.newbyteorder("="))
