"""The commands of `zray-node`, with their options and help.

rich, zmq and numpy are imported only by the commands that need them, which keeps --help and shell
completion fast.
"""

import contextlib
import sys
from typing import Annotated, Any

import typer

from zray import errors
from zray.cli import autoscale, nodes
from zray.cli.alias import app as alias_app
from zray.cli.exit_codes import run_guarded
from zray.cli.gcs import app as gcs_app
from zray.cli.help_format import Command, Group, RootGroup
from zray.cli.keys import app as keys_app
from zray.cli.options import (
    Address,
    AddressKeys,
    Advertise,
    Block,
    Bootstrap,
    BulkAdvertise,
    BulkPort,
    Dir,
    DirectLinks,
    DirectPort,
    DrainS,
    EncryptObjects,
    Env,
    Ephemeral,
    GraceS,
    Head,
    Host,
    JobId,
    Join,
    Json,
    Keys,
    Labels,
    LeaseS,
    LineageBytes,
    LineageCopies,
    Memory,
    NewNodeDir,
    ObjectStoreMemory,
    PlainPort,
    Port,
    Preload,
    Resources,
    Restore,
    RuntimeEnv,
    SpillDirectory,
    TransferLanes,
    Voter,
    WorkingDir,
)
from zray.cli.target import Target
from zray.protocol.state_schema import STATE_TABLES

EXIT_CODES = {
    0: "success",
    1: "the command failed, and stderr says why",
    2: "invalid usage or setting",
    3: "no node is running",
    4: "status --check or --ready found a problem",
    130: "interrupted",
}
_EPILOG = (
    "Exit codes: "
    + "; ".join(f"{code} {text}" for code, text in EXIT_CODES.items())
    + (
        ".\n\nNO_COLOR=1 turns colours off. `zray-node --install-completion` sets up tab"
        " completion in your shell."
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
app.add_typer(alias_app)


def _version(requested: bool) -> None:
    if requested:
        from zray import __version__

        typer.echo(f"zray-node {__version__}")
        raise typer.Exit


@app.callback()
def _root(
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_version, is_eager=True, description="Print the version."
        ),
    ] = False,
) -> None:
    """Start, inspect and stop zray nodes and clusters, and run programs on them."""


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
    num_cpus: Annotated[
        float | None, typer.Option(description="CPUs to offer. Default: all.")
    ] = None,
    num_gpus: Annotated[
        float | None, typer.Option(description="GPUs to offer. Default: all.")
    ] = None,
    memory: Memory = None,
    resources: Resources = None,
    object_store_memory: ObjectStoreMemory = None,
    spill_directory: SpillDirectory = None,
    lineage_bytes: LineageBytes = None,
    lineage_copies: LineageCopies = None,
    head: Head = None,
    join: Join = None,
    voter: Voter = None,
    bootstrap: Bootstrap = None,
    lease_s: LeaseS = None,
    grace_s: GraceS = None,
    drain_s: DrainS = None,
    restore: Restore = None,
    host: Host = None,
    port: Port = None,
    bulk_port: BulkPort = None,
    advertise: Advertise = None,
    bulk_advertise: BulkAdvertise = None,
    transfer_lanes: TransferLanes = None,
    encrypt_objects: EncryptObjects = None,
    plain_port: PlainPort = None,
    direct_links: DirectLinks = None,
    direct_port: DirectPort = None,
    keys: Keys = None,
    labels: Labels = None,
    preload: Preload = None,
    directory: NewNodeDir = None,
    block: Block = False,
    ephemeral: Ephemeral = False,
    as_json: Json = False,
) -> None:
    """Start a persistent node, and print how programs connect to it and other nodes join it.

    Settings that are not given here come from ZRAY_* variables, then from zray.toml or [tool.zray]
    in pyproject.toml. A node that is restarted in the same directory keeps its KV entries,
    functions and job records.
    """
    settings = {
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
        "bootstrap": bootstrap,
        "lease_s": lease_s,
        "grace_s": grace_s,
        "drain_s": drain_s,
        "host": host,
        "port": port,
        "bulk_port": bulk_port,
        "advertise": advertise,
        "bulk_advertise": bulk_advertise,
        "transfer_lanes": transfer_lanes,
        "encrypt_objects": encrypt_objects,
        "plain_port": plain_port,
        "direct_links": direct_links,
        "direct_port": direct_port,
        "keys": keys,
        "labels": labels,
        "preload": ",".join(preload) if preload else None,
    }
    raise typer.Exit(
        nodes.start(
            settings, directory, restore=restore, block=block, ephemeral=ephemeral, as_json=as_json
        )
    )


@app.command(
    epilog="""Examples:

    zray-node status
    zray-node status --json | jq .problems
    zray-node status --check || mail -s "zray" ops@example.org
"""
)
def status(
    directory: Dir = None,
    address: Address = None,
    keys: AddressKeys = None,
    check: Annotated[
        bool, typer.Option("--check", description="Exit with code 4 if there is a problem.")
    ] = False,
    ready: Annotated[
        bool,
        typer.Option(
            "--ready",
            description="For a rollout: exit with code 4 until this node's replica of the GCS"
            " has caught"
            " up, and all journals have their copies.",
        ),
    ] = False,
    stall_s: Annotated[
        float | None,
        typer.Option(
            metavar="SECONDS",
            description="Report an actor whose waiting calls have not advanced for this long."
            " Default: 30; 0 reports none.",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Show nodes, resources, load, workers, actors, objects, jobs and problems.

    Without --check, the exit code is 0 whenever the node answers. That suits a liveness probe,
    because a problem such as a task that needs a larger node is no reason to restart this one.
    --check and --ready need --dir for the node of a program.
    """
    from zray.cli import readiness, status

    if ready:
        if check or address is not None or keys is not None:
            raise errors.OptionError(
                "--ready excludes --check, --address and --keys", option="ready"
            )
        raise typer.Exit(readiness.check(nodes.running_directory(directory), as_json=as_json))
    named = Target(directory, address, keys)
    # An alert is about the persistent node, and a program's node must not answer for it.
    with (named if check else named.or_program()).node() as node:
        raise typer.Exit(status.status(node, as_json=as_json, check=check, stall_s=stall_s))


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
        typer.Argument(
            metavar="CLASS",
            description=f"What to list: {', '.join(STATE_TABLES)}.",
            show_default=False,
        ),
    ],
    where: Annotated[
        list[str] | None,
        typer.Option(
            metavar="COLUMN=VALUE",
            description="Show only matching rows; COLUMN!=VALUE also works. Can be repeated.",
        ),
    ] = None,
    limit: Annotated[int, typer.Option(ge=0, description="Maximum number of rows.")] = 100,
    detail: Annotated[
        bool, typer.Option("--detail", description="Show all columns in full, a line for each.")
    ] = False,
    largest: Annotated[
        bool, typer.Option("--largest", description="For objects: list the largest ones first.")
    ] = False,
    directory: Dir = None,
    address: Address = None,
    keys: AddressKeys = None,
    as_json: Json = False,
) -> None:
    """List the cluster's functions, errors, tasks, actors, objects and more.

    The table has running work first, and as many columns as fit into 100 characters.
    """
    from zray.cli import listing

    request = listing.ListRequest(of, where or [], limit, detail=detail, largest=largest)
    with Target(directory, address, keys).or_program().node() as node:
        raise typer.Exit(listing.show(node, request, as_json=as_json))


@app.command(
    epilog="""Examples:

    zray-node dashboard
    zray-node dashboard --open --port 6390
    zray-node dashboard --host 10.0.0.7 --certificate dashboard.crt --key dashboard.key
"""
)
def dashboard(
    port: Annotated[
        int | None,
        typer.Option(
            metavar="PORT",
            description="Port to listen on. Default: 6390, or a free port if that is taken.",
        ),
    ] = None,
    opens: Annotated[
        bool, typer.Option("--open", description="Open the dashboard in your browser.")
    ] = False,
    host: Annotated[
        str,
        typer.Option(
            metavar="IP",
            description="Address to listen on. Any address but loopback needs --certificate and"
            " --key.",
        ),
    ] = "127.0.0.1",
    certificate: Annotated[
        str | None,
        typer.Option(metavar="FILE", description="TLS certificate (PEM), to serve HTTPS."),
    ] = None,
    key: Annotated[
        str | None, typer.Option(metavar="FILE", description="Private key of --certificate (PEM).")
    ] = None,
    directory: Dir = None,
) -> None:
    """Serve the web dashboard, and /metrics for Prometheus.

    The dashboard shows running, waiting and failed work as it happens. The command prints its
    address, and runs until SIGTERM or Ctrl-C. It queries the node only while a browser is
    connected.
    """
    from zray.cli import dashboard

    options = {
        "host": host,
        "port": port,
        "certificate": certificate,
        "key": key,
        "open_browser": opens,
    }
    node = nodes.running_directory(directory or nodes.program_directory())
    raise typer.Exit(dashboard.serve_dashboard(node, options))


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
            metavar="ACTOR",
            description="The name or id of an actor on this node, a durable journal, or an"
            " --export file.",
        ),
    ],
    to: Annotated[
        int | None, typer.Option(description="Stop after the call with this number.")
    ] = None,
    debug: Annotated[
        bool, typer.Option("--pdb", description="Run the call given by --to in pdb.")
    ] = False,
    export: Annotated[
        str | None,
        typer.Option(
            metavar="FILE", description="Write the calls and the actor's class to a file."
        ),
    ] = None,
    diff: Annotated[
        str | None,
        typer.Option(
            metavar="FILE.py:CLASS",
            description="Replay the calls with this class, and stop at the first result that"
            " differs.",
        ),
    ] = None,
    directory: Dir = None,
) -> None:
    """Replay the journal of an actor with recovery="replay", call by call, in this process."""
    from zray.cli import replay

    request = replay.ReplayRequest(to, debug, export, diff)
    raise typer.Exit(replay.replay(actor, directory, request))


@app.command(
    epilog="""Examples:

    zray-node state runs/7
    zray-node state runs/7 --verify
    zray-node state runs/7 --salvage runs/8 --last-checkpoint learner
"""
)
def state(
    directory: Annotated[
        str,
        typer.Argument(
            metavar="DIR", description="The directory of `durable=`, or that of a node."
        ),
    ],
    verify: Annotated[
        bool,
        typer.Option("--verify", description="Check every checksum. Damage gives exit code 1."),
    ] = False,
    salvage: Annotated[
        str | None,
        typer.Option(
            metavar="NEW_DIR",
            description="Copy the last good state to a new directory, and report what is lost.",
        ),
    ] = None,
    last_checkpoint: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            description="With --salvage, drop this actor's calls after its last checkpoint."
            " Repeatable.",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """List, verify or salvage the state of durable actors, without running their code."""
    from zray.cli import state

    request = state.StateRequest(verify, salvage, last_checkpoint or [])
    raise typer.Exit(state.run(directory, request, as_json=as_json))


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
            description=(
                "The id of a ref (ref.hex()), task, actor or process, or a live actor's name."
                " An id may be a prefix, or PROCESS:NUMBER."
            ),
        ),
    ],
    directory: Dir = None,
    address: Address = None,
    keys: AddressKeys = None,
    as_json: Json = False,
) -> None:
    """Explain what a ref, task or actor is waiting for.

    It shows the chain of dependencies, queues and workers, the time spent waiting, and the stacks.
    """
    from zray.cli import status

    with Target(directory, address, keys).or_program().node() as node:
        raise typer.Exit(status.why(node, identity, as_json=as_json))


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
            description="An object's id (ref.hex()), a prefix of it, or PROCESS:NUMBER.",
        ),
    ],
    svg: Annotated[
        str | None,
        typer.Option("--svg", metavar="FILE", description="Draw the lineage into this SVG file."),
    ] = None,
    directory: Dir = None,
    address: Address = None,
    keys: AddressKeys = None,
    as_json: Json = False,
) -> None:
    """Show the tasks and actor calls that produced an object, with their inputs and submitters.

    Lineage is available while the program that created the object runs. After a node has died, its
    lineage is available while other nodes hold a replica.
    """
    from zray.cli import lineage

    with Target(directory, address, keys).node() as node:
        raise typer.Exit(lineage.lineage(node, ref, svg_path=svg, as_json=as_json))


@app.command(
    "delete-state",
    epilog="""Examples:

    zray-node delete-state visits --namespace shop
""",
)
def delete_state(
    name: Annotated[str, typer.Argument(description="The actor's name.")],
    namespace: Annotated[str, typer.Option(metavar="NAME", description="The actor's namespace.")],
    directory: Dir = None,
) -> None:
    """Delete the journal of a named detached actor that has ended, or whose nodes are gone.

    The state is lost for good, and the name can be used for a new actor. Nodes that return later
    delete their copies.
    """
    from zray.launch.admin_client import AdminClient

    with AdminClient(nodes.running_directory(directory)) as client:
        client.delete_state(namespace, name)
    typer.echo(f"actor {name!r} in namespace {namespace!r} has no state any more")


@app.command(
    epilog="""Examples:

    zray-node kill visits
    zray-node kill visits --namespace shop
    zray-node kill 3f9a02c1d35a68e90000000000001001 --restart
"""
)
def kill(
    actor: Annotated[
        str, typer.Argument(description="The actor's name, its id or a prefix of its id.")
    ],
    namespace: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", description="The actor's namespace. Default: every namespace."
        ),
    ] = None,
    restart: Annotated[
        bool,
        typer.Option(
            "--restart",
            description="End only the current incarnation, as a crash does. It uses a restart.",
        ),
    ] = False,
    directory: Dir = None,
    as_json: Json = False,
) -> None:
    """Kill one actor on any node of the cluster, as zray.kill() does.

    The actor's unfinished calls fail, and its name is free when the command returns. The files of a
    durable actor stay. If several actors match, the command lists them and kills none.
    """
    from zray.cli import kill

    node_directory = nodes.running_directory(directory)
    kill.kill(node_directory, actor, namespace=namespace, restart=restart, as_json=as_json)


@app.command(
    epilog="""Examples:

    zray-node drain 3f9a02c1
    zray-node drain self --timeout 60 --force
"""
)
def drain(
    node: Annotated[
        str, typer.Argument(description="A prefix of the node's id, or self for the local node.")
    ],
    directory: Dir = None,
    timeout: Annotated[
        float,
        typer.Option(ge=0, metavar="SECONDS", description="Maximum time to wait for the drain."),
    ] = 300.0,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            description="Stop the node after the timeout, even if work or objects are lost.",
        ),
    ] = False,
    as_json: Json = False,
) -> None:
    """Remove a node from its cluster gracefully: move its work and objects, then stop it.

    The node accepts no new work and takes back the workers that it has leased to other nodes.
    Restartable actors restart on other nodes, and objects that it stores for other nodes move to
    their owner nodes. It waits for its connected drivers, and for work that cannot move. The
    command then waits until actors with survives="node" have two copies of their journal again. The
    exit code is 0 if the node has left, and 1 if it stays or the wait for the copies times out.
    """
    from zray.cli import drain

    node_directory = nodes.running_directory(directory)
    raise typer.Exit(
        drain.drain(node_directory, node, timeout_s=timeout, force=force, as_json=as_json)
    )


@app.command(
    epilog="""Examples:

    zray-node cluster-version
    zray-node cluster-version --raise
"""
)
def cluster_version(
    directory: Dir = None,
    should_raise: Annotated[
        bool,
        typer.Option("--raise", description="End an upgrade. No member can go back afterwards."),
    ] = False,
    as_json: Json = False,
) -> None:
    """Show the cluster version and each member's release, or raise it after an upgrade.

    Until the version is raised, the new release sends and stores only what the previous one can
    read. The raise is refused while a node, a gateway or a driver still runs the previous release.
    """
    from zray.cli.cluster_version import cluster_version

    cluster_version(nodes.running_directory(directory), should_raise=should_raise, as_json=as_json)


app.command(epilog=autoscale.EXAMPLES)(autoscale.autoscale)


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
            "--force",
            description=(
                "Stop even if programs are connected, and kill the node if it has not exited"
                " after 3 s."
            ),
        ),
    ] = False,
    every: Annotated[
        bool,
        typer.Option("--all", description="Stop all nodes that you have started on this machine."),
    ] = False,
    as_json: Json = False,
) -> None:
    """Stop a node, and wait until all its processes have exited.

    The command also succeeds if no node is running. The files in the node's directory are kept. If
    programs are connected and the command runs in a terminal, it lists them and requires --force.
    Without --force, it waits up to 20 s until another node has the journals of actors with
    survives="node", and then up to 10 s for the running calls of actors.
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
        typer.Option(
            "--dir",
            metavar="DIR",
            description="The key directory to create. Default: ~/.zray/cluster.",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Create the keys of a new cluster in advance, for example for a deployment script.

    `zray-node start --head` creates keys automatically if there are none. Anyone who has the key
    directory can join the cluster and run code on its nodes. Only you can read its files; keep it
    that way when you copy them.
    """
    from zray.cli import join as join_options

    raise typer.Exit(join_options.keygen(directory, as_json=as_json))


@app.command(
    context_settings={"allow_interspersed_args": False},
    epilog="""Examples:

    zray-node run train.py --epochs 3
    zray-node run --embedded train.py
    zray-node run --address zray://10.0.0.7:6380 train.py
    zray-node run --detach --retries 2 train.py
    zray-node run --env SEED=1 --runtime-env '{"pip": ["tqdm"]}' train.py
    zray-node run --as-ray written_for_ray.py
    zray-node run -m package.module --verbose
""",
)
def run(
    program: Annotated[
        str, typer.Argument(description="The script to run, or the module with -m.")
    ],
    arguments: Annotated[
        list[str] | None, typer.Argument(description="Arguments for the program.")
    ] = None,
    module: Annotated[
        bool, typer.Option("-m", description="Run PROGRAM as a module, like python -m.")
    ] = False,
    embedded: Annotated[
        bool,
        typer.Option(
            "--embedded",
            description="Give the program its own embedded node, even if a node is running.",
        ),
    ] = False,
    as_ray: Annotated[
        bool,
        typer.Option(
            "--as-ray",
            description="Make `import ray` load zray in the program, its workers and its"
            " subprocesses.",
        ),
    ] = False,
    detach: Annotated[
        bool,
        typer.Option(
            "--detach",
            description="Upload this directory, run the program on a node, and print its job id.",
        ),
    ] = False,
    retries: Annotated[
        int,
        typer.Option(
            ge=0, le=10**6, description="With --detach: restarts after the loss of its node."
        ),
    ] = 0,
    env: Env = None,
    runtime_env: RuntimeEnv = None,
    working_dir: WorkingDir = None,
    preload: Preload = None,
    directory: Dir = None,
    address: Address = None,
    keys: AddressKeys = None,
) -> None:
    """Run a Python program on the last node started, or on an embedded node if none is running.

    The program replaces this command's process, so it receives signals directly and sets the exit
    code. With --detach it outlives this command: see `logs --job`, `wait` and `cancel`.
    """
    from zray.cli import job_env

    how: dict[str, Any] = {"module": module, "as_ray": as_ray, "preload": preload or ()}
    if retries and not detach:
        raise errors.OptionError("--retries needs --detach", option="retries")
    if embedded and detach:
        raise errors.OptionError("--embedded and --detach exclude each other", option="detach")
    how["runtime_env"] = job_env.from_options(runtime_env, working_dir, env or ())
    program = nodes.find_program(program, how["runtime_env"].get("working_dir"), module=module)
    if not detach:
        how |= {"embedded": embedded, "directory": directory, "address": address, "keys": keys}
        nodes.run(program, arguments or [], **how)
    from zray.cli import jobs

    target = Target(directory, address, keys)
    jobs.submit(target, program, arguments or [], retries=retries, **how)


@app.command(
    epilog="""Examples:

    zray-node wait 5c1f9e02
    zray-node wait 5c1f9e02 --timeout 3600 --address zray://10.0.0.7:6380
"""
)
def wait(
    job: JobId,
    timeout: Annotated[
        float | None,
        typer.Option(ge=0, metavar="SECONDS", description="Exit with code 124 after this time."),
    ] = None,
    directory: Dir = None,
    address: Address = None,
    keys: AddressKeys = None,
    as_json: Json = False,
) -> None:
    """Wait for a detached job, and exit with its exit code.

    The code is 0 only if the job has succeeded. Ctrl-C ends the wait and leaves the job running.
    """
    from zray.cli import jobs

    target = Target(directory, address, keys)
    raise typer.Exit(jobs.wait(target, job, timeout, as_json=as_json))


@app.command(
    epilog="""Examples:

    zray-node cancel 5c1f9e02
"""
)
def cancel(
    job: JobId,
    directory: Dir = None,
    address: Address = None,
    keys: AddressKeys = None,
    as_json: Json = False,
) -> None:
    """Stop any job that `list jobs` shows, and wait until it has ended.

    Its driver gets SIGTERM, and SIGKILL after 10 s. The job is not retried.
    """
    from zray.cli import jobs

    jobs.report(jobs.cancel(Target(directory, address, keys), job), as_json=as_json)


@app.command(
    epilog="""Examples:

    zray-node logs
    zray-node logs --node --lines 200
    zray-node logs --follow
    zray-node logs --on 8edf55e9
    zray-node logs --job 5c1f9e02 --follow
"""
)
def logs(
    directory: Dir = None,
    lines: Annotated[
        int | None,
        typer.Option(ge=0, description="Lines to show from the end. Default: 50, or all of a job."),
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", description="Keep printing new lines until Ctrl-C.")
    ] = False,
    node: Annotated[
        bool,
        typer.Option(
            "--node", description="Show the node's own log instead of the workers' output."
        ),
    ] = False,
    on: Annotated[
        str | None,
        typer.Option(
            "--on",
            metavar="NODE",
            description="Show the log of another node, given by a prefix of its id.",
        ),
    ] = None,
    job: Annotated[
        str | None, typer.Option(metavar="ID", description="Show the output of this detached job.")
    ] = None,
    address: Address = None,
    keys: AddressKeys = None,
) -> None:
    """Show the output of tasks and actors, that of a detached job, or the node's own log."""
    if job is not None:
        if node or on is not None:
            raise errors.OptionError("--job excludes --node and --on", option="job")
        from zray.cli import jobs

        with contextlib.suppress(KeyboardInterrupt):
            jobs.logs(Target(directory, address, keys), job, lines, follow=follow)
        return
    if address is not None or keys is not None:
        raise errors.OptionError("--address and --keys need --job", option="address")
    from zray.cli import logs

    lines = 50 if lines is None else lines
    name = "node.log" if node else "workers.log"
    directory = directory or nodes.program_directory()
    if on is not None:
        node_directory = nodes.running_directory(directory)
        raise typer.Exit(logs.show_remote(node_directory, on, name, lines, follow=follow))
    raise typer.Exit(logs.show(nodes.selected_directory(directory), name, lines, follow=follow))


@app.command(
    epilog="""Examples:

    zray-node launch slurm
    zray-node launch kubernetes
"""
)
def launch(
    kind: Annotated[
        str,
        typer.Argument(
            description="The platform: ssh, slurm, kubernetes, kubernetes-autoscale or systemd."
        ),
    ],
) -> None:
    """Write a deployment template for a cluster into the current directory, to edit and run."""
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
        int | None,
        typer.Argument(
            description="The worker's pid. Needed only if several workers are at a breakpoint."
        ),
    ] = None,
    directory: Dir = None,
) -> None:
    """Attach pdb to a task or actor that has called breakpoint() on this machine.

    Ctrl-D or Ctrl-C detaches and lets the program continue.
    """
    from zray.cli import debug

    raise typer.Exit(debug.debug(nodes.running_directory(directory), pid))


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
    direct_port: DirectPort = None,
    advertise: Advertise = None,
    bulk_advertise: BulkAdvertise = None,
    keys: Keys = None,
    directory: Dir = None,
    clean: Annotated[
        bool,
        typer.Option("--clean", description="Remove the files that dead nodes have left behind."),
    ] = False,
    as_json: Json = False,
) -> None:
    """Check this machine, its ports and keys, and its cluster, and suggest fixes.

    With the options of `start`, it checks whether such a node could start: whether its ports are
    free and reachable, and whether the node to join answers and accepts its key. If a node is
    running here, it also checks that all nodes of its cluster are reachable and agree in clock and
    versions.
    """
    from zray.cli import doctor

    settings = {
        "head": head,
        "join": join,
        "host": host,
        "port": port,
        "bulk_port": bulk_port,
        "direct_port": direct_port,
        "advertise": advertise,
        "bulk_advertise": bulk_advertise,
        "keys": keys,
    }
    node_directory = (
        nodes.running_directory(directory) if directory else nodes.running_directory_or_none()
    )
    raise typer.Exit(doctor.doctor(settings, node_directory, clean=clean, as_json=as_json))


_Publish = Annotated[
    list[str] | None,
    typer.Option(
        metavar="TOPIC=ENDPOINT",
        description="Bind a PUB socket that sends this topic's messages. Can be repeated.",
    ),
]
_Subscribe = Annotated[
    list[str] | None,
    typer.Option(
        metavar="TOPIC=ENDPOINT",
        description=(
            "Feed this topic from a PUB socket. With @ENDPOINT, bind and let publishers connect."
            " Can be repeated."
        ),
    ),
]
_Push = Annotated[
    list[str] | None,
    typer.Option(
        metavar="TOPIC=ENDPOINT",
        description=(
            "Send this topic's messages to a PULL socket, with backpressure. With @ENDPOINT, bind"
            " and let PULL sockets connect. Can be repeated."
        ),
    ),
]
_Pull = Annotated[
    list[str] | None,
    typer.Option(
        metavar="TOPIC=ENDPOINT",
        description=(
            "Feed this topic from a PUSH socket, with backpressure. With @ENDPOINT, bind and let"
            " PUSH sockets connect. Can be repeated."
        ),
    ),
]


@app.command(
    epilog="""Examples:

    zray-node gateway --bind tcp://127.0.0.1:7070 --export prices --export model.predict
    zray-node gateway --bind ipc:///run/shop/prices --export prices --namespace shop
    zray-node gateway --publish ticks=tcp://127.0.0.1:7072 --subscribe orders=ipc:///run/orders
"""
)
def gateway(
    bind: Annotated[
        str | None,
        typer.Option(
            metavar="tcp://HOST:PORT",
            description="Endpoint that clients connect to; ipc://PATH also works.",
        ),
    ] = None,
    export: Annotated[
        list[str] | None,
        typer.Option(
            metavar="ACTOR[.METHOD]",
            description="An actor or group, or one of its methods, for clients to call. Can be"
            " repeated.",
        ),
    ] = None,
    publish: _Publish = None,
    subscribe: _Subscribe = None,
    push: _Push = None,
    pull: _Pull = None,
    allow: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MEMBER=ACTOR[.METHOD]",
            description=(
                "Restrict a member to these exports, and to bridges named as FLAG:TOPIC, such as"
                " publish:ticks. Other members may use all of them. Can be repeated."
            ),
        ),
    ] = None,
    timeout: Annotated[
        float,
        typer.Option(
            ge=0,
            metavar="SECONDS",
            description="Cancel a disconnected client's calls after this time.",
        ),
    ] = 60.0,
    drain: Annotated[
        float,
        typer.Option(
            ge=0,
            metavar="SECONDS",
            description="Let accepted calls finish for this long after SIGTERM.",
        ),
    ] = 10.0,
    namespace: Annotated[
        str, typer.Option(description="Namespace of the exported actors.")
    ] = "default",
    directory: Dir = None,
    address: Address = None,
    keys: AddressKeys = None,
) -> None:
    """Let programs in any language call named actors, over ZeroMQ and MessagePack.

    The gateway runs until SIGTERM or Ctrl-C, and then answers the calls that it has accepted. A
    second signal ends that drain. On a local endpoint, every program on this machine may call the
    exports. If other machines can reach --bind, or with --allow, clients need a key from
    `zray-node keys issue NAME --role caller`.
    """
    from zray.cli import gateway

    raise typer.Exit(
        gateway.gateway(
            bind,
            export or [],
            allow or [],
            bridged={"publish": publish, "subscribe": subscribe, "push": push, "pull": pull},
            timeout_s=timeout,
            drain_s=drain,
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
        bool, typer.Option("--quick", description="Run for a few seconds instead of a minute.")
    ] = False,
    num_cpus: Annotated[
        float | None, typer.Option(description="CPUs of the benchmark's node. Default: all.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Measure the speed of tasks, actor calls and objects on a temporary node."""
    from zray.cli import bench

    raise typer.Exit(bench.bench(num_cpus, quick=quick, as_json=as_json))


for _group in (app, keys_app, gcs_app, alias_app):
    _group.info.cls = RootGroup if _group is app else Group
    for _command in _group.registered_commands:
        _command.cls = Command


def main(arguments: list[str] | None = None) -> None:
    """Run the command line, and exit."""
    argv = sys.argv[1:] if arguments is None else arguments
    as_json = "--json" in argv
    # In standalone mode, typer prints usage errors itself, as text.
    sys.exit(run_guarded(lambda: app(argv, standalone_mode=not as_json), as_json=as_json))
