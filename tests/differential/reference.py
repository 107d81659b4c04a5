"""The oracle: the part of zray's API that the random programs use, executed sequentially.

Every call runs at once in the caller's thread. Every argument and result passes through
cloudpickle. The module shares no code with zray.
"""

import asyncio
import inspect

import cloudpickle


class Ref:
    """A snapshot of a value. Each read returns a new copy."""

    def __init__(self, value):
        self.data = cloudpickle.dumps(value)

    def load(self):
        # cloudpickle would otherwise overwrite the sender's class, where a receiver in another
        # process gets a class of its own.
        cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.clear()
        return cloudpickle.loads(self.data)


def put(value):
    return Ref(value)


def get(refs):
    return refs.load() if isinstance(refs, Ref) else [ref.load() for ref in refs]


def wait(refs, **_options):
    return refs, []


def kill(actor, *, no_restart):
    """Do nothing: programs restart only actors that recover their state."""
    assert not no_restart


def remote(target):
    return ActorClass(target) if inspect.isclass(target) else Function(target)


def _receive(argument):
    return (argument if isinstance(argument, Ref) else Ref(argument)).load()


class Function:
    """A remote function or an actor's method."""

    def __init__(self, function, num_returns=None):
        self._function = function
        self._num_returns = num_returns

    def options(self, num_returns=None, **_placement):
        return Function(self._function, num_returns)

    def remote(self, *args, **kwargs):
        kwargs = {name: _receive(value) for name, value in kwargs.items()}
        result = self._function(*map(_receive, args), **kwargs)
        if inspect.iscoroutine(result):
            result = asyncio.run(result)
        if self._num_returns or inspect.isgenerator(result):
            return [Ref(item) for item in result]
        return Ref(result)

    def map(self, *iterables):
        return list(map(self.remote, *iterables))


class ActorClass:
    def __init__(self, cls):
        self._cls = cls

    def options(self, **_options):
        return self

    def remote(self, *args):
        return Actor(self._cls(*map(_receive, args)))


class Actor:
    def __init__(self, instance):
        for name, method in inspect.getmembers(instance, inspect.ismethod):
            if not name.startswith("_"):
                setattr(self, name, Function(method))
