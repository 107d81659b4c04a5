"""Creates durable actors. Their workers' side is in actors/recovery/durability.py."""

import contextlib
import os
from collections.abc import Generator
from typing import Any

from msgspec.structs import replace

from zray import errors
from zray.actor import lookup, remote_durable, stored_arguments
from zray.actor.handle import named_handle
from zray.client.core_worker import CoreWorker
from zray.host.node_directory import UNPACKED_FILES
from zray.journal import constructor_arguments, durable_directory
from zray.journal.durable_placement import ClusterDirectory
from zray.journal.journal import DamagedJournalError, read_journal
from zray.journal.journal_reader import SUBSCRIPTIONS, JournalContents, SubscriptionChange
from zray.options.table import ActorOptions
from zray.protocol import messages
from zray.protocol.specs import ActorSpec, DurableSpec, location_of
from zray.refs import ObjectRef
from zray.serialization.annotations import signature_of
from zray.session.routes import ActorRoute


def create(
    runtime: CoreWorker, options: ActorOptions, class_id: bytes, spec: ActorSpec, *rest: Any
) -> tuple[ObjectRef[Any], ActorRoute]:
    """Do as ActorClient.create() does, for a durable actor."""
    if isinstance(options.durable, str):
        durable, node = _locate(runtime, options, options.durable, spec.namespace, spec.name or "")
        lookup.link_directory(runtime, durable)
        if spec.where is None and spec.isolation == "process":
            # A preference suffices, because a machine without the directory passes the actor on.
            spec = replace(spec, where=["DEFAULT", node, True, {}])
    else:
        durable = DurableSpec("", spec.namespace, spec.name or "", "")
    if spec.init_summary and not options.get_if_exists:
        with unless_running(options):
            stored = stored_arguments.read(runtime, durable)
            constructor_arguments.check(f"actor {spec.name!r}", stored, spec.init_summary)
    if spec.recovery == "replay":
        spec = replace(spec, env_vars={"PYTHONHASHSEED": durable.hash_seed, **spec.env_vars})
    spec = replace(spec, durable=durable)
    if changes := _stored_subscriptions(durable):
        from zray.topics.stored_subscriptions import register_early  # Few actors have any.

        register_early(runtime, changes, spec)
    ref, route = runtime.actors.create(class_id, spec, *rest)
    route.has_order = spec.has_order
    if not spec.detached and runtime.connection.role == "driver":
        runtime.actors.last_checkpoints.add(route)
    return ref, route


@contextlib.contextmanager
def unless_running(options: ActorOptions) -> Generator[None]:
    """Suppress the block's refusal of a resume if the name is in use, which is another error."""
    try:
        yield
    except errors.OptionError:
        if named_handle(options.name or "", options.namespace) is None:
            raise


def init_summary(
    cls: type, args: tuple[Any, ...], kwargs: dict[str, Any], *, must_match: bool
) -> bytes:
    """Return the summary by which a resume notices other arguments, or b"" if there is none."""
    try:
        signature = signature_of(cls)
        return constructor_arguments.summarize(signature, args, kwargs, must_match=must_match)
    except TypeError, ValueError:  # The class has no signature, or a decorator hides it.
        return b""


def find_member(
    runtime: CoreWorker, options: ActorOptions, namespace: str, name: str
) -> DurableSpec | None:
    """Return the spec under which a group's coordinator would resume a member, if it has state."""
    spec = DurableSpec("", namespace, name, "")
    if isinstance(options.durable, str):
        spec, _node = _locate(runtime, options, options.durable, namespace, name, in_worker=True)
    return find_state(runtime, spec)


def _stored_subscriptions(spec: DurableSpec) -> list[SubscriptionChange]:
    """Read an actor's subscriptions, if this machine has its directory."""
    # The actor reads them too, and reports a damaged journal.
    with contextlib.suppress(OSError, DamagedJournalError):
        if spec.directory and durable_directory.is_visible(spec):
            records = read_journal(durable_directory.journal_path_of(spec), kind=SUBSCRIPTIONS)
            return JournalContents(records).subscriptions
    return []


def _locate(
    runtime: CoreWorker,
    options: ActorOptions,
    directory: str,
    namespace: str,
    name: str,
    *,
    in_worker: bool = False,
) -> tuple[DurableSpec, bytes]:
    """Return the spec of an actor, and a node that has its directory.

    Args:
        in_worker: a worker creates the actor, even if this process is a driver.

    Raises:
        DurabilityError: the directory cannot be used, or would not outlast this job.
    """
    connection = runtime.connection
    if isinstance(directory, ClusterDirectory):
        spec = DurableSpec(location_of(str(directory)), namespace, name, directory.token)
        return remote_durable.with_stored_namespace(spec), directory.node
    node, (_own, site) = connection.node, remote_durable.prepare_here(directory)
    spec = DurableSpec(location_of(site.path), namespace, name, site.token)
    stored = durable_directory.find_state(spec)
    if connection.welcome["in_cluster"]:
        # A user chooses the machine of a driver, but the scheduler chooses that of a task.
        may_have_moved = stored is None and (in_worker or connection.role != "driver")
        if may_have_moved and (found := remote_durable.find_elsewhere(directory, spec)):
            return found
        if stored is None and (found := remote_durable.find_for_submitter(spec)):
            return found
        if connection.welcome.get("is_ephemeral") and may_have_moved:
            node, site = remote_durable.lasting_site(options, directory, site)
            spec = DurableSpec(location_of(site.path), namespace, name, site.token)
        elif connection.welcome.get("is_ephemeral"):
            remote_durable.check_lasts(directory, site, has_state=stored is not None)
        remote_durable.record_site(directory, spec, site, is_resumed=stored is not None)
    copies = os.path.join(os.path.realpath(connection.directory), UNPACKED_FILES, "")
    if os.path.realpath(site.path).startswith(copies):
        reason = "it is in a temporary copy of the working directory"
        raise errors.DurabilityError(
            f"durable={directory!r} cannot be used: {reason}, so a retry or a later job would start"
            " without its state. Give an absolute path, or use durable=True",
            reason=reason,
        )
    return stored or spec, node


def check_same_place(
    runtime: CoreWorker, options: ActorOptions, running: DurableSpec | None
) -> None:
    """Raise OptionError unless a running actor keeps its state where `options` ask for it."""
    if running is None:
        actual = "is not durable"
    elif _is_same_place(runtime, options.durable, running):
        return
    else:
        actual = f"has durable={running.directory or True!r}"
    raise errors.OptionError(
        f"durable={options.durable!r}: the actor {options.name!r} is already running, and {actual}."
        " Use another name or namespace, or end that actor first",
        option="durable",
    )


def _is_same_place(runtime: CoreWorker, wanted: object, running: DurableSpec) -> bool:
    if not (isinstance(wanted, str) and running.directory):
        return wanted is True and not running.directory
    path = os.path.realpath(os.path.expanduser(wanted))
    if path == os.path.realpath(running.directory):
        return True
    is_local_driver = runtime.connection.role == "driver" and not runtime.is_remote_driver
    if is_local_driver and durable_directory.is_visible(running):
        if os.path.exists(path) or running.directory.startswith(os.getcwd() + os.sep):
            return False
    elif durable_directory.is_visible(running._replace(location=location_of(path))):
        return True  # This machine mounts the directory under another path.
    # The creator has resolved a relative path against its own working or home directory.
    parts = [each for each in os.path.normpath(wanted).split(os.sep) if each not in ("~", "..")]
    return running.directory.split(os.sep)[-len(parts) :] == parts


def delete_state(runtime: CoreWorker, spec: DurableSpec) -> None:
    """Delete the state of an actor that has been killed, on whichever machine it is."""
    in_cluster = runtime.connection.welcome["in_cluster"]
    is_elsewhere = in_cluster and not durable_directory.is_visible(spec)
    if spec.directory and (runtime.is_remote_driver or is_elsewhere):
        remote_durable.delete_state(spec)
    elif spec.directory:
        durable_directory.delete_state(spec)
    else:
        runtime.rpc.request(messages.DeleteDurableState(spec.namespace, spec.name))
        stored_arguments.forget(runtime, spec)
    if spec.directory and in_cluster:
        remote_durable.forget_users(spec)


def find_state(runtime: CoreWorker, spec: DurableSpec) -> DurableSpec | None:
    """Return the spec under which an actor has a state, or None if it has none."""
    if spec.directory:
        return remote_durable.find_state(spec)
    return spec if runtime.actors.resolver.is_in_catalog(spec.address) else None
