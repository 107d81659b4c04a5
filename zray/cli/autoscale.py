"""`zray-node autoscale`, with its options."""

import os
import signal
import time
from typing import TYPE_CHECKING, Annotated, Any

import typer

from zray import errors
from zray.cli import nodes
from zray.cli.options import Dir, DrainS, Labels, Memory, ObjectStoreMemory, Preload, Resources

if TYPE_CHECKING:
    from zray.autoscaler.monitor import Monitor

EXAMPLES = """Examples:

    zray-node autoscale --provider local --min 0 --max 4 --num-cpus 1 --idle 30
    zray-node autoscale --provider slurm --max 20 --num-cpus 32 -- --time 2:00:00
    zray-node autoscale --config pools.toml
"""


def _option(metavar: str, text: str, *names: str) -> Any:
    return typer.Option(*names, metavar=metavar, description=text)


def autoscale(
    args: Annotated[
        list[str] | None,
        typer.Argument(description="After --: options for sbatch, or else for `zray-node start`."),
    ] = None,
    provider: Annotated[str | None, _option("NAME", "local, slurm, command or kubernetes.")] = None,
    least: Annotated[int | None, _option("N", "Nodes to keep. Default: 0.", "--min")] = None,
    most: Annotated[int | None, _option("N", "Largest number of nodes to add.", "--max")] = None,
    idle: Annotated[
        float | None, _option("SECONDS", "Remove a node that is unneeded this long. Default: 60.")
    ] = None,
    num_cpus: Annotated[float | None, _option("N", "CPUs of each node. Default: 1.")] = None,
    num_gpus: Annotated[float | None, _option("N", "GPUs of each node. Default: 0.")] = None,
    memory: Memory = None,
    resources: Resources = None,
    labels: Labels = None,
    object_store_memory: ObjectStoreMemory = None,
    preload: Preload = None,
    drain_s: DrainS = None,
    start_timeout: Annotated[
        float | None, _option("SECONDS", "Time that a node has to join. Default: 300.")
    ] = None,
    start: Annotated[str | None, _option("COMMAND", "Your command that starts a node.")] = None,
    stop: Annotated[str | None, _option("COMMAND", "Your command that stops a node.")] = None,
    config: Annotated[
        str | None, _option("FILE", "Read the node types from a TOML file instead.")
    ] = None,
    state_dir: Annotated[
        str, _option("DIR", "Holds the keys of new nodes. Slurm's nodes must share it.")
    ] = "~/.zray/launches",
    metrics: Annotated[
        str | None, _option("HOST:PORT", "Serve the wanted number of nodes to Prometheus.")
    ] = None,
    directory: Dir = None,
) -> None:
    """Add nodes while work waits, and drain them when they are no longer needed.

    Run it beside the head or another voter. On Ctrl-C or SIGTERM it removes its idle nodes and
    exits. After any kind of exit, the next autoscaler adopts the nodes that are left.
    """
    from zray.autoscaler.config import parse_type, read_file
    from zray.autoscaler.monitor import Monitor

    options: dict[str, Any] = {"provider": provider, "min": least, "max": most, "idle": idle}
    options |= {"num_cpus": num_cpus, "num_gpus": num_gpus, "memory": memory, "labels": labels}
    options |= {"resources": resources, "object_store_memory": object_store_memory}
    options |= {"preload": ",".join(preload) if preload else None, "drain_s": drain_s}
    options |= {"start_timeout": start_timeout, "start": start, "stop": stop, "args": args or None}
    given = {name: value for name, value in options.items() if value is not None}
    if config is not None and given:
        text = f"--config describes the node types: set {', '.join(given)} in {config}"
        raise errors.OptionError(text, option="config")
    types = read_file(config) if config else [parse_type("default", given, "autoscale")]
    state_dir = os.path.abspath(os.path.expanduser(state_dir))
    monitor = Monitor(nodes.running_directory(directory), types, state_dir, _log)
    if metrics is not None:
        _serve_metrics(metrics, monitor)
    _exit_on_signals(monitor)
    monitor.run()


def _log(text: str) -> None:
    print(time.strftime("%Y-%m-%d %H:%M:%S"), text, flush=True)


def _exit_on_signals(monitor: Monitor) -> None:
    signals = (signal.SIGINT, signal.SIGTERM)

    def on_signal(*_signal: object) -> None:
        monitor.request_exit()
        for number in signals:
            signal.signal(number, signal.SIG_DFL)  # A second signal ends the process at once.

    for number in signals:
        signal.signal(number, on_signal)


def _serve_metrics(address: str, monitor: Monitor) -> None:
    try:
        from zray.autoscaler.metrics import serve
    except ModuleNotFoundError:
        text = "--metrics needs a package: pip install prometheus-client"
        raise errors.OptionError(text, option="metrics") from None
    host, _colon, port = address.rpartition(":")
    if not (host and port.isdecimal() and int(port) < 1 << 16):
        raise errors.OptionError(f"--metrics {address}: it must be HOST:PORT", option="metrics")
    try:
        bound = serve(host.strip("[]"), int(port), lambda: monitor.status)
    except OSError as error:
        raise errors.OptionError(f"--metrics {address}: {error}", option="metrics") from None
    _log(f"serving http://{host}:{bound}/metrics")
