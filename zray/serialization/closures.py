"""Pickles a by-value function without its code.

A function has an immutable part: its code object, its names and the modules that it uses. The
sender stores that part in the GCS once, as a template. The globals, cells, defaults and attributes
are part of the value's own pickle, and the receiver builds a new function at every load, as
cloudpickle does. Nothing mutable is cached, so nothing can become stale.
"""

import builtins
import copyreg
import sys
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any

from zray.errors import SerializationError
from zray.protocol import knobs

from . import bindings, class_cache, functions, main_module, sources, stored_code
from .annotations import annotations_of
from .definitions import check_globals
from .lazy_imports import LazyImport
from .snapshots import NotCacheableError, global_names, is_by_reference

_MODULE_GLOBALS = ("__name__", "__package__", "__path__", "__file__")
"""cloudpickle sends these globals with every function."""
_VARIANTS_MAX = knobs.tunes(16, tiny=1)
"""The GCS keeps a job's templates until it ends, so one code object gets at most this many."""

_sent: dict[int, tuple[CodeType, dict[Any, tuple[int, bytes, bytes]]]] = {}
"""The sent templates by id(code), because code objects from different files may be equal."""
_templates: dict[bytes, tuple[FunctionType, tuple[Any, ...]]] = {}
sources.clear_on_new_session(_sent)


def reduce_function(function: FunctionType, namespace: dict[str, Any]) -> tuple[Any, ...]:
    """Return the reduction of a by-value function, or raise NotCacheableError.

    Args:
        namespace: an empty dict that stands for the function's globals. Functions that share their
            globals get the same dict, and so they share them in the receiver too.
    """
    runtime = sources.current_runtime()
    names = global_names(function.__code__)
    if runtime is None or names is None or function.__code__.co_name == "__annotate__":
        raise NotCacheableError
    source = function.__globals__
    variables = {name: source[name] for name in names if name in source}
    if LazyImport in map(type, variables.values()) or function.__type_params__:
        raise NotCacheableError  # The by-value pickler resolves imports and sends type parameters.
    try:
        cells = [cell.cell_contents for cell in function.__closure__ or ()]
    except ValueError:
        raise NotCacheableError from None  # A cell is still empty.
    modules = {name: each for name, each in variables.items() if type(each) is ModuleType}
    for name, module in modules.items():
        if not is_by_reference(module):
            raise NotCacheableError
        del variables[name]
    digest, data = _template(function, modules)
    if not runtime.functions.put_if_room(digest, data):
        raise NotCacheableError
    stored_code.add(digest, data)
    state = (
        variables,
        cells,
        function.__defaults__,
        function.__kwdefaults__,
        annotations_of(function),
        function.__dict__,
    )
    if not any(state):
        return make_function, (digest, namespace)
    # The function exists before its state is loaded, because the state may refer to it.
    return make_function, (digest, namespace), state, None, None, set_function_state


def _template(function: FunctionType, modules: dict[str, ModuleType]) -> tuple[bytes, bytes]:
    """Return the digest and the pickle of the immutable part of a function."""
    code, source, doc = function.__code__, function.__globals__, function.__doc__
    labels = function.__name__, function.__qualname__, function.__module__, doc
    if doc is not None and type(doc) is not str:
        raise NotCacheableError
    key = labels, source.get("__name__"), source.get("__file__"), *modules.items()
    variants = _sent.get(id(code), (code, {}))[1]
    known = variants.get(key)
    # cloudpickle adds the imported submodules that the code names, so an import may change it.
    if known is not None and known[0] == len(sys.modules):
        return known[1:]
    if known is None and len(variants) >= _VARIANTS_MAX:
        raise NotCacheableError
    check_globals(function)
    namespace = {name: source[name] for name in _MODULE_GLOBALS if name in source} | modules
    namespace["__builtins__"] = builtins.__dict__
    template = FunctionType(code, namespace, None, None, _empty_cells(code))
    template.__qualname__ = "<template>"  # Keeps it out of a worker's __main__.
    try:
        digest, data, _refs = functions.export((template, labels))
    except SerializationError:
        raise NotCacheableError from None
    variants[key] = len(sys.modules), digest, data
    class_cache.cache_put(_sent, id(code), (code, variants))
    class_cache.cache_put(_templates, digest, (template, labels))
    return digest, data


def _empty_cells(code: CodeType) -> tuple[CellType, ...]:
    return tuple([CellType() for _name in code.co_freevars])


def template_of(digest: bytes) -> FunctionType:
    """Return the immutable part of a function, or raise KeyError if this process lacks it."""
    template: FunctionType = _templates[digest][0]
    return template


def make_function(digest: bytes, namespace: dict[str, Any]) -> FunctionType:
    """Return a new function from a template. Stored pickles name this function."""
    known = _templates.get(digest)
    if known is None or digest not in stored_code.used:  # Journals need the code too.
        known = functions.load(stored_code.fetch(digest))
        class_cache.cache_put(_templates, digest, known)
    template, labels = known
    code, table = template.__code__, bindings.active
    if table is not None and bindings.load.kind == bindings.STORED:
        own = table.find_function(template.__globals__.get("__name__", ""), code)
        if own is not None:
            return own
    namespace.update(template.__globals__)
    function = FunctionType(code, namespace, None, None, _empty_cells(code))
    function.__name__, function.__qualname__, function.__module__, function.__doc__ = labels
    main_module.register(function)
    return function


def set_function_state(function: FunctionType, state: tuple[Any, ...]) -> None:
    """Set the mutable part of a function. Stored pickles name this function."""
    if bindings.active is not None and function in bindings.rebound:
        return
    variables, cells, defaults, kwdefaults, annotations, attributes = state
    function.__globals__.update(variables)
    for cell, value in zip(function.__closure__ or (), cells, strict=True):
        cell.cell_contents = value
    function.__defaults__, function.__kwdefaults__ = defaults, kwdefaults
    function.__annotations__ = annotations
    function.__dict__.update(attributes)


copyreg.add_extension(__name__, "make_function", 31242)
copyreg.add_extension(__name__, "set_function_state", 31243)
