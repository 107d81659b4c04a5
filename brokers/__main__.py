"""The entry point of the node process and of the GCS process.

zray starts these itself; users run zray-node.

    python -m zray.brokers node --dir DIR --ready-fd N --settings JSON
    python -m zray.brokers gcs --dir DIR --ready-fd N --bind ENDPOINT
"""

import argparse
import contextlib
import gc
import json
import os
import sys
import threading
from typing import Any

from zray import errors
from zray.host import installation, log_stream, node_directory
from zray.host.fault_handler import install_fault_handler
from zray.host.malloc_tuning import retain_freed_memory
from zray.host.paths import journal_directory
from zray.host.thread_excepthook import install_thread_excepthook
from zray.net import fds
from zray.store.memfd import memory_file

from .restart import exec_restart, unblock_signals

_SNAPSHOT_DELAY_S = 2.0
"""A node that ends with its program copies zray's source only after this time."""


def main() -> int:
    """Run the process that the arguments select, and return its exit status."""
    parser = argparse.ArgumentParser(prog="python -m zray.brokers")
    parser.add_argument("what", choices=["node", "gcs"])
    parser.add_argument("--dir", required=True)
    parser.add_argument("--ready-fd", type=int, required=True)
    parser.add_argument("--settings", type=json.loads, default={})
    parser.add_argument("--bind", default="")
    parser.add_argument("--life-fd", type=int)
    parser.add_argument("--lock-fd", type=int)
    parser.add_argument("--address", default="")
    parser.add_argument("--node", type=bytes.fromhex, default=b"")
    parser.add_argument("--begin", action="store_true")
    parser.add_argument("--snapshot", default="")
    arguments = parser.parse_args()
    installation.use_snapshot(arguments.snapshot)
    log_stream.install()
    install_thread_excepthook()
    retain_freed_memory()
    install_fault_handler()
    gc.disable()  # Imports leave little garbage, and collections would slow them down.
    if arguments.what == "gcs":
        from .gcs.server import serve as serve_gcs

        gc.freeze()
        gc.enable()
        log_stream.log_to_stdout()
        return serve_gcs(
            arguments.dir,
            arguments.bind,
            arguments.ready_fd,
            parent_fd=arguments.life_fd,
            address=arguments.address,
            local_node=arguments.node,
            # Without an address it cannot join.
            bootstrap=arguments.begin or not arguments.address,
        )
    unblock_signals()
    from .processes.hash_seed import zygote_environment
    from .processes.zygote_process import NoZygote, Zygote

    cluster = arguments.settings.get("cluster") or {}
    runs_work = cluster.get("role", "node") == "node"
    try:
        lock = _lock_directory(arguments.dir, arguments.lock_fd)
        _remove_stale_files(arguments.dir)
        node_directory.protect_from_tmpfiles(arguments.dir)
        if (snapshot := installation.inherited_snapshot()) is None:
            snapshot = memory_file("zray-source")
        os.set_inheritable(snapshot, False)
        installation.use_snapshot(f"/proc/{os.getpid()}/fd/{snapshot}")
        # Start the zygote first, so that its 0.2 s of imports overlap with the node's.
        environment = zygote_environment(arguments.dir, cluster)
        zygote = Zygote(arguments.dir, environment) if runs_work else NoZygote()
    except (errors.NodeStartError, OSError) as error:
        os.write(arguments.ready_fd, json.dumps({"error": str(error)}).encode() + b"\n")
        return 1
    # Workers keep the user's limit, because their code may use select(), which ends at 1024.
    user_limit = fds.raise_soft_limit()
    from .node_process import serve

    log_stream.log_to_stdout()
    if installation.inherited_snapshot() is None:
        _take_snapshot(snapshot, arguments.settings)
    gc.freeze()
    gc.enable()
    status, restart_settings = serve(arguments.dir, arguments.settings, arguments.ready_fd, zygote)
    sys.stdout.flush()
    sys.stderr.flush()
    if restart_settings is not None:
        fds.set_soft_limit(user_limit)
        os.set_inheritable(snapshot, installation.is_replaced())
        exec_restart(arguments.dir, restart_settings, lock)
    os.close(lock)  # Last, so that the next holder of the lock finds everything else finished.
    # Skip interpreter cleanup. Freeing ten thousand records one by one would take 0.15 s.
    os._exit(status)


def _take_snapshot(descriptor: int, settings: dict[str, Any]) -> None:
    def write() -> None:
        try:
            installation.write_snapshot(descriptor)
        except OSError as error:
            print(f"this node has no copy of zray's source: {error}", flush=True)

    if "parent" in settings:
        timer = threading.Timer(_SNAPSHOT_DELAY_S, write)
        timer.daemon = True
        timer.start()
    else:
        write()


def _remove_stale_files(directory: str) -> None:
    """Remove what a killed node has left, also in the state directory, which stays locked."""
    state = journal_directory(directory)
    if state != directory:
        node_directory.lock(state)
    for each in {directory, state}:
        for path in node_directory.stale_files(each):
            with contextlib.suppress(FileNotFoundError):  # A driver may remove its own socket.
                os.unlink(path)


def _lock_directory(directory: str, lock: int | None) -> int:
    """Lock the directory, unless the lock was inherited across a restart."""
    if lock is None:
        return node_directory.lock(directory)
    os.set_inheritable(lock, False)
    return lock


if __name__ == "__main__":
    sys.exit(main())
