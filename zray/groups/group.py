"""ActorGroup: several actors of one class behind one handle."""

import contextlib
import inspect
import itertools
import operator
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, overload

from zray import errors
from zray.actor import (
    Actor,
    ActorClass,
    ActorHandle,
    ActorMethod,
    actor_class,
    before_durable_creation,
    named_handle,
)
from zray.actor.kill import kill_actor
from zray.actor.special_methods import SHADOWED, with_special_methods
from zray.actor.upgrade import prepare_upgrade
from zray.client import global_state
from zray.client.core_worker import CoreWorker
from zray.groups.fan_out import SharedArguments, is_disconnected, is_interrupting, observe
from zray.options.table import ActorOptions, MethodOptions
from zray.protocol import version
from zray.protocol.specs import GROUP_CLASS_PREFIX, DurableSpec, is_repeatable
from zray.remote_function import CalledWithOptions, refused
from zray.serialization.annotations import signature_of
from zray.serialization.routing_keys import Key, hash_key, jump_hash, pack_key
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from .coordinator import Coordinator, CoordinatorClass, GroupSpec, View
from .reviver import reviver_class
from .views import Choice, Membership, all_members, call, least_busy

_UNNAMED_NAMESPACE = "zray-groups"


class ActorGroup:
    """A number of actors of one class, in which a dead member is replaced.

    ``group.all.load.remote(x)`` calls every member and returns a list of refs.
    ``group.any.predict.remote(x)``, or just ``group.predict.remote(x)``, calls the living member
    with the fewest unanswered calls from this process. ``group.by(key)``, ``group[0]`` and
    iteration give the handles of members.

    A group can be passed to tasks and actors, and zray.get_actor() finds it by its name. Like an
    actor, it ends with its last handle, with its driver unless it is detached, or by zray.kill().
    The constructor does not wait for the members' __init__, whose errors are raised by their calls.

    Args:
        cls: an actor class, with or without options, or a plain class.
        size: the number of members, at least 1.
        args: the positional arguments of each member's __init__.
        kwargs: its keyword arguments.
        name: the name of the group.
        options: actor options. namespace, lifetime and get_if_exists apply to the group, and all
            others to each member.

    Raises:
        OptionError: an argument is invalid, or the stored state of a durable group has another
            size. Unless get_if_exists is set, that state must also have the same arguments.
        TypeError: the arguments do not match the signature of __init__.
        NameTakenError: a live actor or group has this name, and get_if_exists is not set.
    """

    all: GroupMethods
    """The methods, each of which calls every member."""
    any: GroupMethods
    """The methods, each of which calls the least busy member."""

    def __init__(
        self,
        cls: Any,
        size: int,
        *,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        name: str | None = None,
        **options: Any,
    ) -> None:
        cls = _actor_class(cls).options(**options, **({} if name is None else {"name": name}))
        unchecked: Any = args
        if not isinstance(unchecked, tuple | list):
            raise errors.OptionTypeError(
                f"args={args!r}: give a tuple, such as args=(value,)", option="args"
            )
        signature_of(cls.__wrapped__).bind(*args, **(kwargs or {}))
        runtime = global_state.runtime()
        runtime.hooks.on_unreplayable()
        coordinator = _start(runtime, cls, _checked_size(size), tuple(args), dict(kwargs or {}))
        self._attach(_membership_of(coordinator, cls._options.name))
        if (spec := self._durable_spec()) is not None:
            from zray.actor.lookup import link_directory  # Few groups need it.

            link_directory(runtime, spec)
        if cls._options.lifetime != "detached" and runtime.connection.role == "driver":
            # Durable members write their last checkpoint when this driver exits.
            for member in self._membership.view().members if cls._options.durable else ():
                runtime.actors.last_checkpoints.add(member._route)

    def _attach(self, membership: Membership) -> None:
        self._membership = membership
        self.all = GroupMethods(membership, all_members)
        self.any = GroupMethods(membership, least_busy)

    def by(self, key: Key) -> ActorHandle:
        """Return the member for a key, which is a str, bytes, an int or a tuple of them.

        Every process gets the same member. A resize moves only the keys of the members that it adds
        or removes (consistent hashing).
        """
        hashed = hash_key(pack_key(key))
        (member,) = self._membership.choose(
            lambda view: (view.members[jump_hash(hashed, len(view.members))],)
        )
        return member

    def resize(self, size: int) -> None:
        """Add or remove members at the end. A removed member ends after its calls have run."""
        membership = self._membership
        membership.runtime.hooks.on_unreplayable()
        membership.request("resize", _checked_size(size))
        membership.forget()

    def __len__(self) -> int:
        membership = self._membership
        return observe(
            membership.runtime, "size of a group", lambda: len(membership.view().members)
        )

    @overload
    def __getitem__(self, index: int) -> ActorHandle: ...
    @overload
    def __getitem__(self, index: slice) -> list[ActorHandle]: ...
    def __getitem__(self, index: int | slice) -> ActorHandle | list[ActorHandle]:
        if isinstance(index, slice):
            return [*self._membership.choose(lambda view: view.members[index])]
        position = operator.index(index)
        chosen = self._membership.choose(lambda view: view.members[position : position + 1 or None])
        if not chosen:
            raise IndexError(f"{self!r} has no member {position}: its size is {len(self)}")
        return chosen[0]

    def __bool__(self) -> bool:
        return True  # A group is never empty, and len() may have to ask the coordinator.

    def __iter__(self) -> Iterator[ActorHandle]:
        return iter(self._membership.choose(all_members))

    def __getattr__(self, name: str) -> GroupMethod:
        is_special = name.startswith("__") and "any" in self.__dict__
        if name.startswith("_") and not (is_special and name in self._membership.methods):
            raise AttributeError(f"an ActorGroup has no attribute {name!r}")
        method: GroupMethod = getattr(self.any, name)
        return method

    def __reduce__(self) -> tuple[Any, ...]:
        return restore_group, (self._membership,)

    def __copy__(self) -> ActorGroup:
        return self

    def __deepcopy__(self, _memo: Any) -> ActorGroup:
        return self

    def __eq__(self, other: object) -> bool:
        coordinator = self._membership.coordinator
        return isinstance(other, ActorGroup) and other._membership.coordinator == coordinator

    def __hash__(self) -> int:
        return hash(self._membership.name or self._membership.coordinator)

    def __repr__(self) -> str:
        coordinator, name = self._membership.coordinator, self._membership.name
        return f"{coordinator._class_name}({name or coordinator._actor_id.hex()!r})"

    def _durable_spec(self) -> DurableSpec | None:
        fields = self._membership.member_fields
        return DurableSpec(*fields)._replace(name=f"{self._membership.name}/0") if fields else None

    def _lifetime_handle(self) -> ActorHandle:
        """Return the actor whose end is the end of the group, for zray.watch()."""
        return self._membership.current_coordinator()

    def _upgrade_group(self, cls: Any, drain_timeout_s: float, cancels_tasks: bool) -> None:
        """Do the work of zray.upgrade()."""
        membership = self._membership
        member = membership.view().members[0]
        flag = (True,) if cancels_tasks else ()  # A coordinator of release 0.6 lacks it.
        membership.request("upgrade", *prepare_upgrade(member, cls, drain_timeout_s), *flag)
        membership.fetch([])
        self._attach(membership)  # The group caches its methods.

    def _kill_group(self, kill: Callable[..., None], no_restart: bool, delete_state: bool) -> None:
        """Do the work of zray.kill(), which is `kill`."""
        membership, members = self._membership, list[ActorHandle]()
        membership.runtime.hooks.on_unreplayable()
        with contextlib.suppress(errors.ActorDiedError):  # The group has already ended.
            members = membership.view().members
            membership.describe(members[-1])
        if members and delete_state and not (no_restart and members[0]._route.durable):
            raise errors.OptionError(
                "delete_state=True is for a durable group that does not restart",
                option="delete_state",
            )
        if no_restart:
            try:
                with contextlib.suppress(errors.ActorDiedError):
                    if (reviver := membership.request("reviver")) is not None:
                        kill(reviver, delete_state=True)
                    members = membership.request("stop")
            finally:
                kill_actor(membership.coordinator, no_restart=True, delete_state=delete_state)
                membership.forget()
        for member in members:
            kill(member, no_restart=no_restart, delete_state=delete_state)
        if delete_state and no_restart and membership.member_fields:
            _delete_ended_members(membership, DurableSpec(*membership.member_fields), members)


def _delete_ended_members(
    membership: Membership, sibling: DurableSpec, deleted: list[ActorHandle]
) -> None:
    """Delete the states that a shrink or an earlier kill has left. Their indices have no gaps."""
    from zray.actor import durable
    from zray.topics import stored_subscriptions

    from . import stored_size

    runtime, stored = membership.runtime, list[DurableSpec]()
    skipped = {spec.name for each in deleted if (spec := each._route.durable)}
    for index in itertools.count():
        if (name := f"{membership.name}/{index}") not in skipped:
            if (found := durable.find_state(runtime, sibling._replace(name=name))) is None:
                break
            stored.append(found)
    for each in reversed(stored):  # An interruption must leave no gap among the others.
        durable.delete_state(runtime, each)
        stored_subscriptions.forget(runtime, each.identity, membership.methods)
    stored_size.forget(runtime, sibling._replace(name=f"{membership.name}/0"))


@with_special_methods
class GroupMethods:
    """The methods of a group's members: the type of ``group.all`` and ``group.any``."""

    def __init__(self, membership: Membership, choice: Choice) -> None:
        self._membership, self._choice = membership, choice

    def __getattr__(self, name: str) -> GroupMethod:
        membership: Membership | None = self.__dict__.get("_membership")
        if membership is None or not (membership.has_method(name) or name.startswith("__ray_")):
            raise AttributeError(f"the members of this group have no method {name!r}")
        method = GroupMethod(membership, self._choice, name, {})
        if name not in SHADOWED:
            self.__dict__[name] = method
        return method

    def __dir__(self) -> list[str]:
        return [*self._membership.methods]


class GroupMethod(CalledWithOptions):
    """A method of a group. The target members are selected for each call."""

    def __init__(
        self, membership: Membership, choice: Choice, name: str, options: dict[str, Any]
    ) -> None:
        self._membership, self._choice = membership, choice
        self._name, self._options = name, options

    def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        """Submit the call. For ``all``, return a list with the result of each member, in order."""
        try:
            members = self._membership.choose(self._choice_of_call())
        except errors.NodeDiedError as error:
            return [refused(error, 1)] if self._choice is all_members else refused(error, 1)
        name, runtime = self._name, self._membership.runtime
        methods: list[ActorMethod] = [getattr(member, name) for member in members]
        if self._options:
            methods = [method.options(**self._options) for method in methods]
        if self._choice is not all_members:
            return methods[0].remote(*args, **kwargs)
        if methods[0]._route.max_pending_calls >= 0:
            for method in methods:  # Call all members or none.
                method._route.check_limits()
        is_later = methods[0]._schedule is not None or is_interrupting(runtime)
        if is_later or runtime.actors.sends_data_only or is_disconnected(runtime):
            return [method.remote(*args, **kwargs) for method in methods]
        shared = SharedArguments(runtime, args, kwargs)
        refs = []
        for method in methods:
            # The placeholders keep the shape of the call, which remote() checks.
            encoded = shared.for_call()
            refs.append(method.remote(*[encoded] * len(args), **dict.fromkeys(kwargs, encoded)))
        return refs

    def _choice_of_call(self) -> Choice:
        """Return the choice for one call, which is the same in each attempt of a task.

        Only the journaled member that has run a call can recognize its repeat.
        """
        membership, worker = self._membership, self._membership.runtime.hooks.worker
        if worker is None or self._choice is all_members:
            return self._choice
        group = membership.name or membership.coordinator._actor_id.hex()
        if (turn := worker.ancestry_of_children(f"{group}.any.{self._name}", 1)) is None:
            return self._choice

        def in_turn(view: View) -> Sequence[ActorHandle]:
            member = view.members[(int.from_bytes(turn.family) + turn.ordinal) % len(view.members)]
            is_deduplicated = member._route.is_journaled and not is_repeatable(
                member._specs, self._name
            )
            return (member,) if is_deduplicated else self._choice(view)

        return in_turn

    def options(self, **options: Any) -> GroupMethod:
        """Return a copy of this method whose calls use other options."""
        MethodOptions.parse(options)  # Raises here, as the options of an actor's method do.
        return GroupMethod(self._membership, self._choice, self._name, self._options | options)

    def __call__(self, *_args: Any, **_kwargs: Any) -> Any:
        """Raise TypeError, so that a remote call is not mistaken for a local one."""
        raise TypeError(
            f"group method {self._name} cannot be called directly: use .{self._name}.remote(...)"
        )


def restore_group(membership: Membership) -> ActorGroup:
    """Unpickle an ActorGroup."""
    group = ActorGroup.__new__(ActorGroup)
    group._attach(membership)
    return group


def group_of(coordinator: ActorHandle, name: str) -> ActorGroup:
    """Return the group whose coordinator was found under this name."""
    coordinator._runtime.hooks.on_unreplayable()
    return restore_group(_membership_of(coordinator, name))


def _membership_of(coordinator: ActorHandle, name: str | None) -> Membership:
    membership = Membership(coordinator, name, ())
    membership.describe(membership.view().members[0])
    return membership


def _actor_class(cls: Any) -> ActorClass:
    if isinstance(cls, ActorClass):
        return cls
    if not inspect.isclass(cls):
        raise errors.OptionTypeError(f"ActorGroup takes a class, not {cls!r}", option="cls")
    return actor_class(cls) if issubclass(cls, Actor) else ActorClass(cls, ActorOptions.parse({}))


def _checked_size(size: Any) -> int:
    if isinstance(size, bool) or not hasattr(size, "__index__"):
        raise errors.OptionTypeError(f"size={size!r}: it must be an int", option="size")
    if size < 1:
        raise errors.OptionError(
            f"size={size!r}: it must be 1 or more; zray.kill(group) ends a group", option="size"
        )
    return operator.index(size)


def _start(
    runtime: CoreWorker, cls: ActorClass, size: int, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> ActorHandle:
    """Start or find the coordinator, and wait until it has created the members."""
    cls._prepare()  # Raises the errors of the class and its options in the caller.
    options = cls._options
    if options.durable:
        before_durable_creation(runtime, options)
    # Every coordinator has a name, by which others find out whether its stored size is garbage.
    name = options.name or f"{cls.__name__}-{os.urandom(8).hex()}"
    namespace = options.namespace or runtime.job.namespace if options.name else _UNNAMED_NAMESPACE
    if options.get_if_exists and (existing := named_handle(name, namespace)) is not None:
        if not existing._class_name.startswith(GROUP_CLASS_PREFIX):
            raise errors.NameTakenError(
                f"{name!r} is an actor and not a group: choose another name", name=name
            )
        return existing
    if type(options.durable) is str and runtime.is_remote_driver:
        cls = cls._in_cluster_directory()
    spec = GroupSpec(_member_class(cls), args, kwargs, size, name, namespace)
    if options.durable:
        spec = _checked_against_state(runtime, spec)
    # The coordinator dies with its creator's node anyway, so no other node should be able to take
    # it down. In a captured placement group it inherits that group instead, for its members.
    local = NodeAffinitySchedulingStrategy(runtime.connection.node.hex(), soft=True)
    own_options = {
        "name": name,
        "namespace": namespace,
        "get_if_exists": options.get_if_exists,
        "lifetime": options.lifetime,
        "max_restarts": -1,
        "num_cpus": 0,
        "runtime_env": options.runtime_env,  # It unpickles the class and the arguments.
        "scheduling_strategy": None if runtime.job.captured_group else local,
    }
    coordinator = _coordinator_class(cls, own_options).remote(spec)
    try:
        Membership(coordinator, name, ()).view()
        if options.durable is True:
            definition = _coordinator_class(cls, own_options | {"get_if_exists": True}), spec
            call(reviver_class(spec).remote(*definition), "redefine", *definition)
    except BaseException:
        if not options.get_if_exists:  # Otherwise it may be another program's.
            runtime.actors.kill(coordinator._actor_id, coordinator._class_name, no_restart=True)
        raise
    return coordinator


def _checked_against_state(runtime: CoreWorker, spec: GroupSpec) -> GroupSpec:
    """Return a durable group's spec with its summary. Raises OptionError if no resume fits it."""
    from zray.actor.durable import init_summary  # Few groups need these.

    from . import stored_size

    cls, options = spec.member_class.__wrapped__, spec.member_class._options
    summary = init_summary(cls, spec.args, spec.kwargs, must_match=not options.get_if_exists)
    stored_size.check_resume(runtime, options, spec.size, summary)
    return spec._replace(init_summary=summary) if version.in_use() >= stored_size.SINCE else spec


def _coordinator_class(cls: ActorClass, options: dict[str, Any]) -> ActorClass:
    coordinator_class = CoordinatorClass(Coordinator, ActorOptions.parse(options))
    coordinator_class.__name__ = f"{GROUP_CLASS_PREFIX}{cls.__name__}]"
    return coordinator_class


def _member_class(cls: ActorClass) -> ActorClass:
    """Return the class with the options of a member. The coordinator adds the name."""
    options = cls._options
    # A member of a detached group belongs to the coordinator. It must be detached itself only if
    # its state has to outlive the coordinator's node.
    outlives_node = options.durable is True or options.survives == "node"
    durable = options.durable
    if type(durable) is str:
        from zray.actor.remote_durable import is_member_directory  # Few groups need it.

        if not is_member_directory(durable):
            durable = os.path.abspath(os.path.expanduser(durable))
    return cls.options(
        lifetime=options.lifetime if outlives_node else None,
        durable=durable,
    )
