"""The autoscaler's main loop: the I/O layer around the policy.

A lost connection is handled as a crash is: the loop drops all its state, takes the lock again and
adopts the launches in the ledger.
"""

import contextlib
import os
import time
from collections.abc import Callable, Sequence

from zray import errors
from zray.autoscaler.config import TypeConfig
from zray.autoscaler.launcher import Failed, Launcher, Queued, Stopped
from zray.autoscaler.ledger import LaunchRecord, Ledger
from zray.autoscaler.policy import DRAIN_TIMEOUT_S, RUNNING, STARTING, Drain, Policy, Start, Stop
from zray.autoscaler.providers import output_of
from zray.launch.admin_client import AdminClient
from zray.net.curve import ClusterKeys
from zray.protocol.autoscaling import NodeReport, TypeStatus

_POLL_S, _POLL_S_PER_NODE = 0.5, 0.002
_RECONNECT_S = 60.0
_WIND_DOWN_S = 30.0


class Monitor:
    """The autoscaler of the cluster of the node in `directory`.

    Args:
        state_dir: the parent of each launch's directory.
        log: prints one line.
    """

    def __init__(
        self,
        directory: str,
        types: Sequence[TypeConfig],
        state_dir: str,
        log: Callable[[str], None],
    ) -> None:
        self._directory, self._types, self._state_dir, self._log = directory, types, state_dir, log
        self._exit_at: float | None = None
        self.status: list[TypeStatus] = []

    def request_exit(self) -> None:
        """Have run() release the idle nodes and return. A signal handler may call this."""
        self._exit_at = time.monotonic() + _WIND_DOWN_S

    def run(self) -> None:
        """Scale the cluster. Raise a ClusterError if it does not answer for a minute."""
        give_up_at = 0.0
        while True:
            try:
                with AdminClient(self._directory) as client:
                    session = _Session(client, self._types, self._state_dir, self._log)
                    with contextlib.closing(session.launcher):
                        while not self._is_finished(session):
                            give_up_at = time.monotonic() + _RECONNECT_S
                            time.sleep(_POLL_S + _POLL_S_PER_NODE * len(session.policy.launches))
                    client.query("demand", status=[])
                    return
            except errors.ClusterError as error:
                if self._exit_at is not None or time.monotonic() > give_up_at:
                    raise
                if self.status:
                    self._log(f"reconnecting for up to {_RECONNECT_S:g} s: {error}")
                self.status = []
                time.sleep(_POLL_S)

    def _is_finished(self, session: _Session) -> bool:
        """Run one step, and return whether the autoscaler should exit."""
        exit_at, policy = self._exit_at, session.policy
        if exit_at is not None:
            policy.wind_down()
        session.step()
        self.status = policy.status()
        is_busy = any(each.state != RUNNING or each.is_leaving for each in policy.launches.values())
        if exit_at is None or (is_busy and time.monotonic() < exit_at):
            return False
        if policy.launches:
            self._log(
                f"still in use, for the next autoscaler to adopt: {' '.join(policy.launches)}"
            )
        return True


class _Session:
    """The autoscaler's state during one connection to its node."""

    def __init__(
        self,
        client: AdminClient,
        types: Sequence[TypeConfig],
        state_dir: str,
        log: Callable[[str], None],
    ) -> None:
        self._client, self._state_dir, self._log = client, state_dir, log
        self._types = {each.kind.name: each for each in types}
        cluster = client.query("cluster")
        if cluster is None:
            raise errors.UserError("no node can join this one: restart it with --head")
        self._ledger = Ledger(client)
        keys = None if cluster["keys"] is None else ClusterKeys.load(cluster["keys"])
        if (
            keys is not None
            and not keys.is_authority
            and not all(t.kind.is_external for t in types)
        ):
            raise errors.SecurityError(
                "this node can't issue keys for new nodes: run the autoscaler beside the head or"
                " another voter"
            )
        self.launcher = Launcher(keys)
        self.policy = Policy((t.kind for t in types), lambda: f"zray-{os.urandom(5).hex()}")
        self._records = {record.name: record for record in self._ledger.launches()}
        for record in self._records.values():
            self.policy.adopt(record.name, record.node_type, time.monotonic(), record.node)
        address = cluster["address"].removeprefix("tcp://")
        log(f"scaling the cluster at {address}; adopted {len(self._records)} nodes")

    def step(self) -> None:
        policy = self.policy
        self._handle_events()  # Before the poll, which shows whether a failed launch has joined.
        poll = self._client.query("demand", status=policy.status())
        self._ledger.check_lock()
        reports = [NodeReport.parse(row) for row in poll["reports"]]
        floor, now = self._ledger.floor(), time.monotonic()
        for command in policy.decide(reports, now, floor=floor, silent=set(poll["silent"])):
            match command:
                case Start(name, node_type):
                    self._start(name, self._types[node_type])
                case Drain(name, node):
                    self._log(f"{name}: draining node {node.hex()}")
                    self._client.drain(node, DRAIN_TIMEOUT_S, force=False)
                case Stop(name, reason):
                    self._log(f"{name}: stopping: {reason}")
                    self.launcher.stop(self._records[name])
        for name, launch in policy.launches.items():
            if launch.node != self._records[name].node:
                self._log(f"{name}: joined as node {launch.node.hex()}")
                self._record(self._records[name]._replace(node=launch.node))
        starting = (name for name, each in policy.launches.items() if each.state == STARTING)
        self.launcher.poll(map(self._records.__getitem__, starting), now)

    def _handle_events(self) -> None:
        policy, now = self.policy, time.monotonic()
        for event in self.launcher.events():
            match event:
                case Queued(name, reason):
                    policy.on_queued(name, reason, now)
                case Failed(name, error):
                    policy.on_failed(name, error)
                case Stopped(name, error):
                    if not error:
                        self._ledger.forget(self._records.pop(name).name)
                    policy.on_stopped(name, error, now)
        for name, timeout_s in policy.overdue(now):
            output = output_of(self._records[name])
            policy.on_failed(name, f"no node joined within {timeout_s:g} s: {output}")

    def _start(self, name: str, config: TypeConfig) -> None:
        directory = os.path.join(self._state_dir, name)
        record = LaunchRecord(name, config.kind.name, config.provider, directory, config.stop)
        self._record(record)
        self._log(f"{name}: starting a node of type {config.kind.name}")
        # The local node may be gone by the time that a queued launch starts.
        cluster = self._client.query("cluster")
        seeds = dict.fromkeys((cluster["address"].removeprefix("tcp://"), *cluster["voters"]))
        self.launcher.start(record, config, ",".join(seeds))

    def _record(self, record: LaunchRecord) -> None:
        self._ledger.record(record)
        self._records[record.name] = record
