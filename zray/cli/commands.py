"""zray-node: start, look at, use and stop a node from the command line.

What    The commands, their options and exit codes. What they do is in the files beside this one.
Never   imports rich, zmq or numpy before a command needs them: --help and completion stay quick.
Spec    docs/how-to/command-line.md.
"""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from zray import errors
from zray.cli import nodes
from zray.cli.exit_codes import guarded
from zray.cli.gcs import app as gcs_app
from zray.cli.help_format import Command, Group, RootGroup
from zray.cli.keys import app as keys_app
from zray.cli.options import (
    Address,
    AddressKeys,
    Advertise,
    BulkAdvertise,
    BulkPort,
    Dir,
    GraceS,
    Head,
    Host,
    Join,
    Json,
    Keys,
    Labels,
    LeaseS,
    LineageBytes,
    LineageCopies,
    Port,
    Restore,
    Voter,
)
from zray.protocol.state_schema import CLASSES

EXIT_CODES = {
    0: "done",
    1: "it failed, and stderr says why",
    2: "wrong usage or a wrong setting",
    3: "no node runs there",
    4: "status --check: something is wrong",
    130: "interrupted",
}
_EPILOG = (
    "Exit codes: "
    + "; ".join(f"{code} {text}" for code, text in EXIT_CODES.items())
    + (
        ".\n\nNO_COLOR=1 turns colours off. `zray-node --install-completion` completes names in"
        " your shell."
    )
)

app = typer.Typer(
    name="zray-node",
    no_args_is_help=True,
    rich_markup_mode="markdown",
    epilog=_EPILOG,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)

app.add_typer(keys_app)
app.add_typer(gcs_app)


def _version(wanted: bool) -> None:
    if wanted:
        from zray import __version__

        typer.echo(f"zray-node {__version__}")
        raise typer.Exit


@app.callback()
def _root(
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Print the version.")
    ] = False,
) -> None:
    """Start, look at, use and stop a zray node on this machine."""


@app.command(
    epilog="""Examples:

    zray-node start
    zray-node start --num-cpus 4 --resources '{"license": 2}' --object-store-memory 2GiB
    zray-node start --dir ./node --block
    zray-node start --head --host 10.0.0.7 --port 6380 --labels zone=a
    zray-node start --join 10.0.0.7:6380 --voter
"""
)
def start(
    num_cpus: Annotated[float | None, typer.Option(help="CPUs to offer. Default: all.")] = None,
    num_gpus: Annotated[float | None, typer.Option(help="GPUs to offer. Default: all.")] = None,
    memory: Annotated[
        str | None, typer.Option(metavar="BYTES", help="Memory to offer, such as 8GiB.")
    ] = None,
    resources: Annotated[
        str | None,
        typer.Option(metavar="JSON", help="""Custom resources, such as '{"license": 2}'."""),
    ] = None,
    object_store_memory: Annotated[
        str | None, typer.Option(metavar="BYTES", help="Shared memory for objects, such as 2GiB.")
    ] = None,
    spill_directory: Annotated[
        str | None, typer.Option(metavar="DIR", help="Where objects go when the store is full.")
    ] = None,
    lineage_bytes: LineageBytes = None,
    lineage_copies: LineageCopies = None,
    head: Head = None,
    join: Join = None,
    voter: Voter = None,
    lease_s: LeaseS = None,
    grace_s: GraceS = None,
    restore: Restore = None,
    host: Host = None,
    port: Port = None,
    bulk_port: BulkPort = None,
    advertise: Advertise = None,
    bulk_advertise: BulkAdvertise = None,
    keys: Keys = None,
    labels: Labels = None,
    directory: Annotated[
        str | None,
        typer.Option("--dir", metavar="DIR", help="Where it lives and keeps its tables."),
    ] = None,
    block: Annotated[
        bool, typer.Option("--block", help="Stay until the node ends; Ctrl-C stops it.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Start a node that stays, and print how to connect to it, and how others join it.

    Settings not given here come from ZRAY_* variables, then from zray.toml or [tool.zray] in
    pyproject.toml. A node started again in its directory keeps KV entries, functions and jobs.
    """
    given = {
        "num_cpus": num_cpus,
        "num_gpus": num_gpus,
        "memory": memory,
        "resources": resources,
        "object_store_memory": object_store_memory,
        "spill_directory": spill_directory,
        "lineage_bytes": lineage_bytes,
        "lineage_copies": lineage_copies,
        "head": head,
        "join": join,
        "voter": voter,
        "lease_s": lease_s,
        "grace_s": grace_s,
        "host": host,
        "port": port,
        "bulk_port": bulk_port,
        "advertise": advertise,
        "bulk_advertise": bulk_advertise,
        "keys": keys,
        "labels": labels,
    }
    raise typer.Exit(nodes.start(given, directory, restore=restore, block=block, as_json=as_json))


@app.command(
    epilog="""Examples:

    zray-node status
    zray-node status --json | jq .problems
    zray-node status --check || mail -s "zray" somebody
"""
)
def status(
    directory: Dir = None,
    check: Annotated[
        bool, typer.Option("--check", help="Exit with 4 where something is wrong.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Show nodes, resources, load, workers, actors, objects, jobs, and what is wrong.

    Without --check the exit code is 0 where the node answers: a probe asks whether it lives, and
    a queue that waits for a larger node is no reason to start this one again.
    """
    from zray.cli import status

    raise typer.Exit(status.status(nodes.running(directory), as_json=as_json, check=check))


@app.command(
    "list",
    epilog="""Examples:

    zray-node list functions
    zray-node list errors --detail
    zray-node list tasks --where state=RUNNING --where name!=rollout
    zray-node list objects --largest --json
""",
)
def list_rows(
    of: Annotated[
        str,
        typer.Argument(metavar="CLASS", help=f"What: {', '.join(CLASSES)}.", show_default=False),
    ],
    where: Annotated[
        list[str] | None,
        typer.Option(metavar="COLUMN=VALUE", help="Only these; or COLUMN!=VALUE. Repeat it."),
    ] = None,
    limit: Annotated[int, typer.Option(min=0, help="Rows at most.")] = 100,
    detail: Annotated[bool, typer.Option("--detail", help="All columns.")] = False,
    largest: Annotated[
        bool, typer.Option("--largest", help="The largest objects, the largest first.")
    ] = False,
    directory: Dir = None,
    as_json: Json = False,
) -> None:
    """List what all nodes have: functions and their counts, errors, tasks, actors, objects, …"""
    from zray.cli import listing

    asked = listing.Asked(of, where or [], limit, detail=detail, largest=largest)
    raise typer.Exit(listing.show(nodes.running(directory), asked, as_json=as_json))


@app.command(
    epilog="""Examples:

    zray-node dashboard
    zray-node dashboard --open --port 6390
    zray-node dashboard --host 10.0.0.7 --certificate page.crt --key page.key
"""
)
def dashboard(
    port: Annotated[int | None, typer.Option(help="Default: 6390, or one that is free.")] = None,
    opens: Annotated[bool, typer.Option("--open", help="Show it in your browser.")] = False,
    host: Annotated[
        str, typer.Option(metavar="IP", help="Where it listens: for others with a certificate.")
    ] = "127.0.0.1",
    certificate: Annotated[str | None, typer.Option(metavar="FILE", help="For HTTPS.")] = None,
    key: Annotated[str | None, typer.Option(metavar="FILE", help="That of --certificate.")] = None,
    directory: Dir = None,
) -> None:
    """Serve a page that shows live what runs, waits and failed; and /metrics for Prometheus.

    It prints the address, and runs until SIGTERM or Ctrl-C. While nobody looks it asks nothing.
    """
    from zray.cli import dashboard

    options = {"host": host, "port": port, "certificate": certificate, "key": key, "opens": opens}
    raise typer.Exit(dashboard.page(nodes.running(directory), options))


@app.command(
    epilog="""Examples:

    zray-node replay counter --to 120
    zray-node replay counter --export counter.journal
    zray-node replay counter.journal --diff counter.py:Counter
"""
)
def replay(
    actor: Annotated[
        str,
        typer.Argument(
            metavar="ACTOR", help="The name or id of an actor on this node, or an exported file."
        ),
    ],
    to: Annotated[int | None, typer.Option(help="Stop behind this call.")] = None,
    debug: Annotated[bool, typer.Option("--pdb", help="Run the call --to in a debugger.")] = False,
    export: Annotated[
        str | None, typer.Option(metavar="FILE", help="Write the calls and the class to a file.")
    ] = None,
    diff: Annotated[
        str | None,
        typer.Option(
            metavar="FILE.py:CLASS",
            help="Run them by other code, up to the first outcome that differs.",
        ),
    ] = None,
    directory: Dir = None,
) -> None:
    """Step through the calls of an actor that has a journal (recovery="replay")."""
    from zray.cli import replay

    asked = replay.Asked(to, debug, export, diff)
    raise typer.Exit(replay.replay(actor, directory, asked))


@app.command(
    epilog="""Examples:

    zray-node why 8edf55e9d7c08b5400000000000001af
    zray-node why 8edf55e9d7c0:1af
    zray-node why my-actor --json
"""
)
def why(
    identity: Annotated[
        str,
        typer.Argument(
            metavar="ID",
            help="Of a ref (ref.hex()), task, actor or process: whole, its beginning, or"
            " PROCESS:NUMBER; or a living actor's name.",
        ),
    ],
    directory: Dir = None,
    as_json: Json = False,
) -> None:
    """Say what a ref, task or actor waits for: dependency, queue, worker, since when, stack."""
    from zray.cli import status

    raise typer.Exit(status.why(nodes.running(directory), identity, as_json=as_json))


@app.command(
    epilog="""Examples:

    zray-node lineage 8edf55e9d7c08b5400000000000001af
    zray-node lineage 8edf55e9d7c0:1af --svg lineage.svg
"""
)
def lineage(
    ref: Annotated[
        str,
        typer.Argument(
            metavar="REF",
            help="An object's id (ref.hex()): whole, its beginning, or PROCESS:NUMBER.",
        ),
    ],
    svg: Annotated[
        str | None, typer.Option("--svg", metavar="FILE", help="Draw it there as a picture.")
    ] = None,
    directory: Dir = None,
    as_json: Json = False,
) -> None:
    """Show how an object came to be: tasks, calls of actors, what they took, who submitted them.

    As long as the program runs that has made it, and of a node that has died as long as others keep
    a copy of its lineage.
    """
    from zray.cli import lineage

    where = nodes.running(directory)
    raise typer.Exit(lineage.lineage(where, ref, picture=svg, as_json=as_json))


@app.command(
    epilog="""Examples:

    zray-node drain 3f9a02c1
    zray-node drain self --timeout 60 --force
"""
)
def drain(
    node: Annotated[str, typer.Argument(help="The beginning of its id, or: self.")],
    directory: Dir = None,
    timeout: Annotated[
        float, typer.Option(min=0, metavar="SECONDS", help="How long it may take.")
    ] = 300.0,
    force: Annotated[
        bool, typer.Option("--force", help="End it after that, whatever is lost.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Have a node leave its cluster: work and sole copies move off, then it ends.

    It takes no more work; what it has lent comes back, actors that may restart do so elsewhere,
    objects that it keeps for others go to their homes. It waits for drivers that are connected to
    it, and for what runs there and cannot move. Exit code 0: it has left, 1: it stays.
    """
    from zray.cli import drain

    where = nodes.running(directory)
    raise typer.Exit(drain.drain(where, node, timeout_s=timeout, force=force, as_json=as_json))


@app.command(
    epilog="""Examples:

    zray-node stop
    zray-node stop --dir ./node --force
    zray-node stop --all
"""
)
def stop(
    directory: Dir = None,
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Whatever is connected; kill it where it does not end in 3 s."
        ),
    ] = False,
    every: Annotated[
        bool, typer.Option("--all", help="All nodes that you have started on this machine.")
    ] = False,
    as_json: Json = False,
) -> None:
    """End the node and all its processes, and wait until they are gone.

    A second stop finds nothing to do and succeeds too. What is in its directory stays.

    At a terminal it ends no node that programs are connected to: it names them, and asks for
    --force.
    """
    if every and directory is not None:
        raise errors.OptionError("--all and --dir exclude each other", option="dir")
    if every:
        raise typer.Exit(nodes.stop_all(force=force, as_json=as_json))
    raise typer.Exit(nodes.stop(directory, force=force, as_json=as_json))


@app.command(
    epilog="""Examples:

    zray-node keygen
    zray-node keygen --dir ./keys
"""
)
def keygen(
    directory: Annotated[
        str | None,
        typer.Option("--dir", metavar="DIR", help="Where. Default: ~/.zray/cluster."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Make the keys of a cluster, for who starts no head by hand; a head makes its own.

    Whoever has the folder can join the cluster and run code on its nodes: its files are readable
    by you alone, and must stay so where you copy them.
    """
    from zray.cli import join as join_options

    raise typer.Exit(join_options.keygen(directory, as_json=as_json))


@app.command(
    context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False},
    epilog="""Examples:

    zray-node run train.py --epochs 3
    zray-node run --embedded train.py
    zray-node run --address zray://10.0.0.7:6380 train.py
    zray-node run -m package.module --verbose
""",
)
def run(
    program: Annotated[str, typer.Argument(help="A script, or a module with -m.")],
    arguments: Annotated[list[str] | None, typer.Argument(help="Its arguments.")] = None,
    module: Annotated[bool, typer.Option("-m", help="PROGRAM is a module.")] = False,
    embedded: Annotated[
        bool, typer.Option("--embedded", help="With a node of its own, whatever runs.")
    ] = False,
    directory: Dir = None,
    address: Address = None,
    keys: AddressKeys = None,
) -> None:
    """Run a program against the node that was started last, or with one of its own if none runs.

    The program takes this command's place: its exit code and the signals it gets are its own.
    """
    nodes.run(
        program,
        arguments or [],
        module=module,
        embedded=embedded,
        directory=directory,
        address=address,
        keys=keys,
    )


@app.command(
    epilog="""Examples:

    zray-node logs
    zray-node logs --node --lines 200
    zray-node logs --follow
    zray-node logs --on 8edf55e9
"""
)
def logs(
    directory: Dir = None,
    lines: Annotated[int, typer.Option(min=0, help="How many of the last lines.")] = 50,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Go on as lines are added; Ctrl-C ends it.")
    ] = False,
    node: Annotated[bool, typer.Option("--node", help="The node's own log instead.")] = False,
    on: Annotated[
        str | None,
        typer.Option(
            "--on", metavar="NODE", help="Of another node of the cluster: how its id begins."
        ),
    ] = None,
) -> None:
    """Show what tasks and actors have printed, or what the node has to say."""
    from zray.cli import logs

    name = "node.log" if node else "workers.log"
    if on is not None:
        where = nodes.running(directory)
        raise typer.Exit(logs.show_remote(where, on, name, lines, follow=follow))
    raise typer.Exit(logs.show(nodes.chosen(directory), name, lines, follow=follow))


@app.command(
    epilog="""Examples:

    zray-node launch slurm
    zray-node launch kubernetes
"""
)
def launch(
    kind: Annotated[str, typer.Argument(help="ssh, slurm, kubernetes or systemd.")],
) -> None:
    """Write a launcher for many machines into this folder: read it, change it, run it."""
    from zray.cli import launch

    raise typer.Exit(launch.launch(kind))


@app.command(
    epilog="""Examples:

    zray-node debug
    zray-node debug 4711
"""
)
def debug(
    pid: Annotated[
        int | None, typer.Argument(help="Of the worker. Default: the one that waits.")
    ] = None,
    directory: Dir = None,
) -> None:
    """Attach a debugger to a task or actor that has called breakpoint() on this machine.

    It is Python's own pdb. Ctrl-D and Ctrl-C let the program run on.
    """
    from zray.cli import debug

    raise typer.Exit(debug.debug(nodes.running(directory), pid))


@app.command(
    epilog="""Examples:

    zray-node doctor
    zray-node doctor --join 10.0.0.7:6380 --port 6380 --bulk-port 6381
    zray-node doctor --clean
"""
)
def doctor(
    head: Head = None,
    join: Join = None,
    host: Host = None,
    port: Port = None,
    bulk_port: BulkPort = None,
    advertise: Advertise = None,
    bulk_advertise: BulkAdvertise = None,
    keys: Keys = None,
    directory: Dir = None,
    clean: Annotated[
        bool, typer.Option("--clean", help="Remove what dead nodes have left.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Check this machine, its ports and keys, and its cluster; say what to do where it is wrong.

    With the options of `start` it is what such a node would meet: whether its ports are free and
    lead here, whether the node to join is reached and knows our key. Where a node runs here:
    whether all of its cluster are reached, and agree in clock and versions.
    """
    from zray.cli import doctor

    given = {
        "head": head,
        "join": join,
        "host": host,
        "port": port,
        "bulk_port": bulk_port,
        "advertise": advertise,
        "bulk_advertise": bulk_advertise,
        "keys": keys,
    }
    looked_at = nodes.running(directory) if directory else nodes.living()
    raise typer.Exit(doctor.doctor(given, looked_at, clean=clean, as_json=as_json))


@app.command(
    epilog="""Examples:

    zray-node gateway --bind tcp://127.0.0.1:7070 --export prices --export model.predict
    zray-node gateway --bind ipc:///run/shop/prices --export prices --namespace shop
"""
)
def gateway(
    bind: Annotated[
        str, typer.Option(metavar="tcp://HOST:PORT", help="Where clients connect; or ipc://PATH.")
    ],
    export: Annotated[
        list[str], typer.Option(metavar="ACTOR[.METHOD]", help="What they may call. Repeat it.")
    ],
    allow: Annotated[
        list[str] | None,
        typer.Option(metavar="MEMBER=ACTOR[.METHOD]", help="Of that, all that a member may call."),
    ] = None,
    timeout: Annotated[
        float,
        typer.Option(min=0, metavar="SECONDS", help="For calls whose client has gone."),
    ] = 60.0,
    namespace: Annotated[str, typer.Option(help="Where the names are.")] = "default",
    directory: Dir = None,
    address: Address = None,
    keys: AddressKeys = None,
) -> None:
    """Let programs in any language call named actors, with ZeroMQ and MessagePack.

    It runs until SIGTERM or Ctrl-C. On this machine everybody may call what is exported; where
    others reach --bind, and with --allow, clients need a key: zray-node keys issue --role caller.
    """
    from zray.cli import gateway

    raise typer.Exit(
        gateway.gateway(
            bind,
            export,
            allow or [],
            timeout_s=timeout,
            namespace=namespace,
            directory=directory,
            address=address,
            keys=keys,
        )
    )


@app.command(
    epilog="""Examples:

    zray-node bench --quick
    zray-node bench --json > today.json
"""
)
def bench(
    quick: Annotated[
        bool, typer.Option("--quick", help="A few seconds instead of a minute.")
    ] = False,
    num_cpus: Annotated[float | None, typer.Option(help="CPUs of the node made for it.")] = None,
    as_json: Json = False,
) -> None:
    """Measure calls, tasks and objects on a node made for it."""
    from zray.cli import bench

    raise typer.Exit(bench.bench(num_cpus, quick=quick, as_json=as_json))


# "page" is the earlier name of the command; scripts may still use it.
app.command("page", hidden=True)(dashboard)

for _group in (app, keys_app, gcs_app):
    _group.info.cls = RootGroup if _group is app else Group
    for _command in _group.registered_commands:
        _command.cls = Command


def main(arguments: list[str] | None = None) -> None:
    """Run the command line; never returns."""
    given = sys.argv[1:] if arguments is None else arguments
    as_json = "--json" in given
    # Standing alone typer prints what is wrong with the usage itself, for people.
    sys.exit(guarded(lambda: app(given, standalone_mode=not as_json), as_json=as_json))
