"""Generates the API reference from the docstrings of the public names in PARTS."""

import functools
import importlib
import inspect
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

_SECTIONS = ("Args:", "Attributes:", "Raises:", "Returns:", "Yields:")
_SIGNATURE_MAX = 88


class Part(NamedTuple):
    """A section of the page.

    Args:
        title: the heading.
        module: the module that exports the names.
        names: the functions and classes, each class with its public methods.
    """

    title: str
    module: str
    names: dict[str, tuple[str, ...]]


def _plain(*names: str) -> dict[str, tuple[str, ...]]:
    return dict.fromkeys(names, ())


PARTS = (
    Part(
        "Connecting and disconnecting",
        "zray",
        _plain("init", "shutdown", "is_initialized", "embed"),
    ),
    Part(
        "Tasks and actors",
        "zray",
        {
            **_plain("remote", "method", "Actor", "get_actor", "kill", "upgrade", "step"),
            "KeyedActors": ("keys", "delete", "close"),
        },
    ),
    Part("Supervision", "zray", _plain("watch", "ActorEnd", "RestartPolicy")),
    Part(
        "Groups and topics",
        "zray",
        {
            "ActorGroup": ("by", "resize"),
            "topic": (),
            "Topic": ("subscribe", "unsubscribe", "publish", "flush", "subscriber_count"),
        },
    ),
    Part(
        "Remote functions",
        "zray.remote_function",
        {
            "RemoteFunction": ("remote", "options", "map", "bind"),
        },
    ),
    Part(
        "Actor classes and handles",
        "zray.actor",
        {
            "ActorClass": ("remote", "options", "bind"),
            "ActorHandle": (),
            "ActorMethod": ("remote", "options", "bind"),
        },
    ),
    Part(
        "Values",
        "zray",
        {
            **_plain("put", "get", "wait", "cancel"),
            "ObjectRef": ("hex", "binary", "future", "add_done_callback"),
            "ObjectRefGenerator": (),
        },
    ),
    Part(
        "The current task or actor",
        "zray",
        _plain("get_runtime_context", "GatewayClient", "fencing_token", "get_gpu_ids"),
    ),
    Part(
        "The runtime context",
        "zray.context",
        {
            "RuntimeContext": (
                *("get_job_id", "get_node_id", "get_node_labels", "get_worker_id", "get_task_id"),
                *("get_task_name", "get_task_function_name", "get_actor_id", "get_actor_name"),
                *("current_actor", "was_current_actor_reconstructed", "is_canceled", "namespace"),
                *("get_assigned_resources", "get_accelerator_ids", "get_placement_group_id"),
                *("get_gateway_client", "get_gateway_clients"),
            ),
        },
    ),
    Part(
        "The cluster",
        "zray",
        _plain("nodes", "cluster_resources", "available_resources", "timeline"),
    ),
    Part(
        "zray.util",
        "zray.util",
        _plain(
            *("as_completed", "map_unordered", "list_named_actors", "get_node_ip_address"),
            "request_resources",
            *("placement_group", "get_placement_group", "get_current_placement_group"),
            *("placement_group_table", "remove_placement_group", "inspect_serializability"),
            *("register_serializer", "deregister_serializer"),
        )
        | {
            "ActorPool": (
                *("map", "map_unordered", "submit", "get_next", "get_next_unordered", "has_next"),
                *("has_free", "push", "pop_idle"),
            ),
            "PlacementGroup": ("ready", "wait"),
        },
    ),
    Part(
        "zray.util.queue",
        "zray.util.queue",
        {
            "Queue": (
                *("put", "get", "put_nowait", "get_nowait", "put_nowait_batch", "get_nowait_batch"),
                *("qsize", "empty", "full", "shutdown"),
            ),
        },
    ),
    Part(
        "zray.util.multiprocessing",
        "zray.util.multiprocessing",
        {
            "Pool": (
                *("apply", "apply_async", "map", "map_async", "starmap", "starmap_async", "imap"),
                *("imap_unordered", "close", "terminate", "join"),
            ),
        },
    ),
    Part(
        "zray.util.executor",
        "zray.util.executor",
        {"Executor": ("submit", "map", "shutdown", "abort")},
    ),
    Part(
        "zray.util.gymnasium",
        "zray.util.gymnasium",
        {
            "VectorEnv": (
                *("reset", "step", "step_async", "step_wait", "render", "call", "get_attr"),
                "set_attr",
            ),
        },
    ),
    Part(
        "zray.util.scheduling_strategies",
        "zray.util.scheduling_strategies",
        _plain(
            *("NodeAffinitySchedulingStrategy", "NodeLabelSchedulingStrategy"),
            "PlacementGroupSchedulingStrategy",
        ),
    ),
    Part(
        "zray.util.collective",
        "zray.util.collective",
        _plain(
            *("init_collective_group", "create_collective_group", "destroy_collective_group"),
            *("get_rank", "get_collective_group_size", "is_group_initialized"),
            *("allreduce", "reduce", "broadcast", "allgather", "reducescatter"),
            *("send", "recv", "barrier"),
        ),
    ),
    Part("zray.util.kv", "zray.util.kv", _plain("put", "get", "delete", "exists", "keys")),
    Part(
        "zray.testing",
        "zray.testing",
        {
            "Cluster": ("add_node", "remove_node", "shutdown"),
        },
    ),
)


def api_page(page: Callable[..., str]) -> str:
    """Return the page. `page` adds the title and the note about its source."""
    body = [
        "Separate pages describe the [options](options.md) of `remote` and `options()`,"
        " the [errors](errors.md) and the [state API](state.md). In a signature, `...`"
        " stands for keyword arguments that the text describes.",
        "",
    ]
    for part in PARTS:
        body += [f"## {part.title}", ""]
        module = importlib.import_module(part.module)
        prefix = "" if part.module in ("zray.remote_function", "zray.actor") else f"{part.module}."
        for name, methods in part.names.items():
            value = getattr(module, name)
            body += [f"### `{prefix}{name}{_signature(value)}`", "", *_text(value), ""]
            for method in methods:
                member = inspect.getattr_static(value, method)
                body += [f"- `.{method}{_signature(member)}`: {_in_short(member)}"]
            body += [""] if methods else []
    return page("API", "scripts/docs_api.py and the docstrings", *body)


def _callable_of(value: Any) -> Any:
    for kind, inside in ((property, "fget"), (staticmethod, "__func__"), (classmethod, "__func__")):
        if isinstance(value, kind):
            return getattr(value, inside)
    return value.func if isinstance(value, functools.cached_property) else value


def _signature(value: Any) -> str:
    """Return the signature without annotations, or "" if users do not call the value."""
    if isinstance(value, property | functools.cached_property):
        return ""
    value = _callable_of(value)
    if isinstance(value, type) and value.__module__ in ("zray.remote_function", "zray.actor"):
        return ""
    try:
        parameters = [*inspect.signature(value).parameters.values()]
    except TypeError, ValueError:
        return ""
    if parameters and parameters[0].name == "self":
        parameters = parameters[1:]
    if any(each.name.startswith("_") or each.name == "client" for each in parameters[:1]):
        return ""  # Only zray creates instances.
    plain = [each.replace(annotation=inspect.Parameter.empty) for each in parameters]
    text = str(inspect.Signature(plain))
    if len(text) > _SIGNATURE_MAX:  # The docstring lists the keyword arguments.
        named = (inspect.Parameter.KEYWORD_ONLY, inspect.Parameter.VAR_KEYWORD)
        kept = [each for each in plain if each.kind not in named]
        text = str(inspect.Signature(kept))[:-1] + (", ...)" if kept else "...)")
    return text


def _in_short(value: Any) -> str:
    text = inspect.getdoc(_callable_of(value)) or ""
    first = text.split("\n\n")[0]
    return _code(" ".join(first.split()))


def _code(text: str) -> str:
    """Convert double backticks to Markdown code spans."""
    return re.sub(r"``(.+?)``", r"`\1`", text).replace("<", "&lt;")


def _text(value: Any) -> Iterator[str]:
    """Yield a docstring as Markdown: its paragraphs, and a list for each of its sections."""
    if isinstance(value, type) and "__doc__" not in vars(value):
        return
    section, is_first = False, True
    for block in (inspect.getdoc(value) or "").split("\n\n"):
        head, _newline, rest = block.partition("\n")
        if head in _SECTIONS:
            section = True
            yield from ("", head, "")
            block = inspect.cleandoc(rest)
        elif section and not block.startswith(" "):
            section = False
        if section:
            yield from _entries(inspect.cleandoc(block))
        else:
            yield from (() if is_first else ("",))
            yield _code(" ".join(block.split()))
        is_first = False


def _entries(block: str) -> Iterator[str]:
    """Yield a list item for each entry of a docstring section."""
    entry: list[str] = []
    for line in [*block.splitlines(), ""]:
        if entry and not line.startswith(" "):
            name, colon, rest = " ".join(entry).partition(": ")
            named = colon and re.fullmatch(r"[\w.*, ]+", name) and len(name.split()) < 4
            yield f"- `{name}`: {_code(rest)}" if named else f"- {_code(' '.join(entry))}"
            entry = []
        if line.strip():
            entry.append(line.strip())
