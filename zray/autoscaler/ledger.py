"""The autoscaler's lock and its launches, in the key-value table of the GCS.

A launch is recorded before its provider is called, and forgotten after its provider has released
it. A later autoscaler therefore finds everything that may still run.

The lock is a sequence of epochs, each created with put-if-absent. The highest epoch holds the lock
for as long as its creator's connection to its node lasts, so a crash frees the lock at once.
"""

import os
from typing import Any, NamedTuple

from zray import errors
from zray.launch.admin_client import AdminClient
from zray.protocol.autoscaling import FLOOR_KEY, NAMESPACE, Demand, NodeReport
from zray.protocol.ids import node_of
from zray.protocol.packing import packb, unpackb

_LOCK, _LAUNCH = b"lock/", b"launch/"
_FORMAT = 1


class LaunchRecord(NamedTuple):
    """Everything that is needed to stop a launch, even after its node type has been removed."""

    name: str
    node_type: str
    provider: str
    directory: str
    """The directory with the node's keys and the provider's output."""
    stop_command: list[str]
    """The user's command. For Slurm, it is `scancel --clusters=LIST` if the job names clusters."""
    node: bytes = b""
    """The id of its node, once that has joined."""


class Ledger:
    """Takes the lock for one connection, or raises UserError if another autoscaler has it."""

    def __init__(self, client: AdminClient) -> None:
        self._client = client
        while True:
            epochs = self._kv("keys", _LOCK)
            if epochs:
                self._refuse_if_held(epochs[-1])
            number = int(epochs[-1].removeprefix(_LOCK)) + 1 if epochs else 0
            self._epoch = b"%b%012d" % (_LOCK, number)
            holder = packb([client.process_id, os.uname().nodename, os.getpid()])
            if self._kv("put", self._epoch, holder, False):
                break
        for old in epochs:
            self._kv("delete", old)

    def _kv(self, op: str, *arguments: Any) -> Any:
        return self._client.kv(op, NAMESPACE, *arguments)

    def _refuse_if_held(self, epoch: bytes) -> None:
        if (holder := self._kv("get", epoch)) is None:
            return  # A later epoch exists, which check_lock() finds at the latest.
        process, host, pid = unpackb(holder)
        poll = self._client.query("demand")
        is_connected = any(process in NodeReport(*row).observers for row in poll["reports"])
        if is_connected or node_of(process) in poll["silent"]:
            raise errors.UserError(
                f"this cluster already has an autoscaler, pid {pid} on {host}: stop that one first."
                " One autoscaler can manage several node types (--config)"
            )

    def check_lock(self) -> None:
        """Raise UserError if another autoscaler has taken over."""
        if self._kv("keys", _LOCK)[-1:] != [self._epoch]:
            raise errors.UserError("another autoscaler has taken over this cluster and its nodes")

    def floor(self) -> list[Demand]:
        """Return the last request of request_resources()."""
        packed = self._kv("get", FLOOR_KEY)
        return [] if packed is None else [Demand.parse(row) for row in unpackb(packed)]

    def launches(self) -> list[LaunchRecord]:
        records = []
        for key in self._kv("keys", _LAUNCH):
            version, *fields = unpackb(self._kv("get", key))
            if version != _FORMAT:
                raise errors.UserError(
                    f"a later release of zray has recorded {key.decode()}: run its autoscaler"
                )
            records.append(LaunchRecord(*fields))
        return records

    def record(self, launch: LaunchRecord) -> None:
        self._kv("put", _LAUNCH + launch.name.encode(), packb([_FORMAT, *launch]), True)

    def forget(self, name: str) -> None:
        self._kv("delete", _LAUNCH + name.encode())
