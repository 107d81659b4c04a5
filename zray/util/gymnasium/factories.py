"""Creates environments in an actor as a subprocess of the driver would.

A subprocess inherits Gymnasium's registry, or fills it by importing the main script. An actor does
neither, so it gets a copy. Each entry is an object of its own, because an entry that cannot be
copied must fail only the programs that use it.
"""

import copy
import importlib
import multiprocessing
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, NoReturn

from gymnasium.envs.registration import EnvSpec, registry

from zray import api, errors
from zray.refs import ObjectRef

EnvFactory = Callable[[], Any]
Registry = dict[str, ObjectRef[Any] | str]
"""A reference to the _Entry of each environment id, or the reason why there is none."""


class _Entry(NamedTuple):
    spec: EnvSpec
    modules: list[str]
    """The loaded modules of its entry points, whose import may register environments too."""
    from_main: dict[str, Any]
    """The objects that its entry points name as "__main__:name"."""


def check_start_method(name: str | None) -> None:
    """Raise ValueError for a name that multiprocessing rejects. Actors serve all others."""
    if name is not None:
        multiprocessing.get_context(name)


def export_registry() -> Registry:
    """Copy this process's registry to the object store."""
    exported: Registry = {}
    for env_id, spec in registry.items():
        try:
            exported[env_id] = api.put(_entry_of(spec))
        except (errors.SerializationError, AttributeError) as error:
            exported[env_id] = str(error)
    return exported


def _entry_of(spec: EnvSpec) -> _Entry:
    entry = _Entry(spec, [], {})
    for point in (spec.entry_point, *(each.entry_point for each in spec.additional_wrappers)):
        if isinstance(point, str):
            module, _colon, name = point.partition(":")
            if module == "__main__":
                entry.from_main[name] = getattr(sys.modules[module], name)
            elif (package := module.partition(".")[0]) in sys.modules:
                entry.modules.append(module if module in sys.modules else package)
    return entry


def import_registry(exported: Registry) -> None:
    """Add the driver's entries to this process's registry."""
    refs = [each for each in exported.values() if not isinstance(each, str)]
    api.wait(refs, num_returns=len(refs))  # This fetches them concurrently.
    # All imports come first, so that none replaces an entry that the driver has changed.
    loaded = {env_id: _load(each) for env_id, each in exported.items()}
    for env_id, spec in loaded.items():
        if isinstance(spec, EnvSpec):
            registry[env_id] = spec
        elif env_id not in registry or str(registry[env_id].entry_point).startswith("gymnasium."):
            # Otherwise an import has registered the environment here, as it has in the driver.
            registry[env_id] = EnvSpec(env_id, partial(_refuse, env_id, spec))


def _load(exported: ObjectRef[Any] | str) -> EnvSpec | str:
    """Return an entry's specification, or the reason why this process cannot have it."""
    if isinstance(exported, str):
        return exported
    try:
        entry: _Entry = api.get(exported, writable=True)
        for module in entry.modules:
            importlib.import_module(module)
    except Exception as error:  # An import can raise anything.
        return f"{type(error).__name__}: {error}"
    vars(sys.modules["__main__"]).update(entry.from_main)
    return entry.spec


def _refuse(env_id: str, reason: str, /, **_kwargs: Any) -> NoReturn:
    raise errors.SerializationError(
        f"the registration of {env_id} cannot be copied to an actor, so call gymnasium.register()"
        f" in the function that makes the environment. The reason: {reason}"
    )


def independent(env_fns: Sequence[EnvFactory]) -> list[EnvFactory]:
    """Create the environments, and return a function for each that returns it.

    In ``[lambda: env] * 4``, each subprocess has its own copy of `env`. The functions of one actor
    would share it, so they run again, and each result is copied before the next call changes it.
    """
    envs = [make() for make in env_fns]
    identities = [id(getattr(env, "unwrapped", env)) for env in envs]
    uses = Counter(identities)
    for index, identity in enumerate(identities):
        if uses[identity] > 1:
            envs[index] = copy.deepcopy(env_fns[index]())
    return [partial(envs.__getitem__, index) for index in range(len(envs))]
