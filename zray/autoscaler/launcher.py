"""Runs the providers in threads, and issues and revokes the key of each launch."""

import os
import shutil
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial

from msgspec import Struct

from zray import errors
from zray.autoscaler.config import TypeConfig
from zray.autoscaler.ledger import LaunchRecord
from zray.autoscaler.providers import PROVIDERS, output_of
from zray.launch.discovery import NO_KEYS
from zray.net.curve import ClusterKeys, Role
from zray.protocol import knobs

_THREADS = knobs.waits(16)
"""The number of concurrent calls to providers. Further ones wait for a thread."""
_KEY_TIMEOUT_S, _KEY_POLL_S = 30.0, 0.05
_PROVIDER_ERRORS = (errors.ZrayError, OSError)


class Queued(Struct, frozen=True):
    """A launch waits in the provider's queue."""

    launch: str
    reason: str


class Failed(Struct, frozen=True):
    """A launch has ended, or could not be made."""

    launch: str
    error: str


class Stopped(Struct, frozen=True):
    """A stop has ended. `error` is "" if it has succeeded."""

    launch: str
    error: str


Event = Queued | Failed | Stopped


class Launcher:
    """The provider calls in progress. `keys` is None if the cluster has none."""

    def __init__(self, keys: ClusterKeys | None) -> None:
        self._keys, self._keys_lock = keys, threading.Lock()
        self._threads = ThreadPoolExecutor(_THREADS)
        self._calls: list[Future[list[Event]]] = []
        self._starts: dict[str, Future[list[Event]]] = {}
        self._polls: dict[str, tuple[float, Future[list[Event]]]] = {}

    def start(self, launch: LaunchRecord, config: TypeConfig, join: str) -> None:
        self._starts[launch.name] = self._submit(partial(self._start, launch, config, join))

    def stop(self, launch: LaunchRecord) -> None:
        start = self._starts.pop(launch.name, None)
        self._submit(
            partial(self._stop, launch, None if start is None or start.cancel() else start)
        )

    def poll(self, starting: Iterable[LaunchRecord], now: float) -> None:
        """Ask the providers about the launches whose nodes have not joined, if that is due."""
        made = [each for each in starting if each.name not in self._starts]
        for name in {each.provider for each in made}:
            due_at, call = self._polls.get(name, (now, None))
            if now >= due_at and (call is None or call.done()):
                own = [each for each in made if each.provider == name]
                call = self._submit(partial(_poll, name, own))
                self._polls[name] = now + PROVIDERS[name].poll_s, call

    def events(self) -> list[Event]:
        """Return the results of the calls that have finished."""
        done = {call for call in self._calls if call.done()}
        events = [
            e
            for call in self._calls
            if call in done and not call.cancelled()
            for e in call.result()
        ]
        self._calls = [call for call in self._calls if call not in done]
        self._starts = {name: call for name, call in self._starts.items() if call not in done}
        waiting = (
            name for name, call in self._starts.items() if not (call.running() or call.done())
        )
        return [*events, *(Queued(name, "") for name in waiting)]

    def close(self) -> None:
        self._threads.shutdown(cancel_futures=True)

    def _submit(self, call: Callable[[], list[Event]]) -> Future[list[Event]]:
        if sum(not each.done() for each in self._calls) >= _THREADS:
            knobs.reached("_THREADS")
        self._calls.append(future := self._threads.submit(call))
        return future

    # -- in the threads --------------------------------------------------------------------------

    def _start(self, launch: LaunchRecord, config: TypeConfig, join: str) -> list[Event]:
        try:
            os.makedirs(launch.directory, mode=0o700)
            keys = self._issue_key(launch)
            options = ["--join", join, *config.node_options(launch.name)]
            PROVIDERS[launch.provider].start(launch, config, keys, options)
        except _PROVIDER_ERRORS as error:
            return [Failed(launch.name, str(error))]
        return []

    def _issue_key(self, launch: LaunchRecord) -> str:
        """Return the directory of a new key, once the cluster has accepted that key."""
        if (keys := self._keys) is None:
            return NO_KEYS
        with self._keys_lock:
            issued = keys.issue(launch.name, Role.NODE, os.path.join(launch.directory, "keys"))
        deadline = time.monotonic() + _KEY_TIMEOUT_S
        while any(key.member == launch.name for key in keys.pending_changes):
            if time.monotonic() > deadline:
                raise errors.SecurityError("the GCS has not stored its key: see `zray-node status`")
            time.sleep(_KEY_POLL_S)
            with self._keys_lock:
                keys.reload()
        return issued.directory

    def _stop(self, launch: LaunchRecord, start: Future[list[Event]] | None) -> list[Event]:
        if start is not None:
            wait([start])
        try:
            # First, so that the node can't join even if the provider fails to stop it.
            if self._keys is not None:
                with self._keys_lock:
                    self._keys.reload()
                    if self._keys.acl.valid_keys(launch.name):
                        self._keys.revoke(launch.name)
            PROVIDERS[launch.provider].stop(launch)
            if os.path.exists(launch.directory):
                shutil.rmtree(launch.directory)
        except _PROVIDER_ERRORS as error:
            return [Stopped(launch.name, str(error))]
        return [Stopped(launch.name, "")]


def _poll(provider: str, launches: list[LaunchRecord]) -> list[Event]:
    try:
        alive = PROVIDERS[provider].alive(launches)
    except _PROVIDER_ERRORS as error:
        # An outage of the provider says nothing about its jobs, which keep their places.
        return [Queued(each.name, str(error)) for each in launches]
    ended = (each for each in launches if each.name not in alive)
    return [
        *(Queued(name, reason) for name, reason in alive.items() if reason),
        *(Failed(each.name, f"it ended before it joined: {output_of(each)}") for each in ended),
    ]
