"""The `ray` command, which translates the commands of launch scripts to those of `zray-node`.

Scripts parse the output of `ray status` and `ray job`, so those lines have Ray's form.
"""

import json
import os
import shlex
import shutil
import sys
from argparse import REMAINDER, SUPPRESS, ArgumentParser, Namespace
from collections.abc import Callable
from importlib import metadata
from typing import Any

from zray import errors
from zray.alias import addresses
from zray.alias.activation import RAY_VERSION
from zray.alias.job_submission import JobSubmissionClient, describe_end
from zray.cli import job_env, jobs, nodes
from zray.cli.exit_codes import run_guarded
from zray.cli.target import Target
from zray.host import node_directory
from zray.jobs.table import JobTable, new_job_id
from zray.launch import config, discovery
from zray.launch.admin_client import AdminClient
from zray.launch.nodes import new_directory
from zray.protocol.detached_jobs import DetachedJob, JobSpec
from zray.protocol.units import MEMORY, STORE

_SETTING_OF = {
    "--address": "join",
    "--node-ip-address": "host",
    "--port": "port",
    "--object-manager-port": "bulk_port",
    "--num-cpus": "num_cpus",
    "--num-gpus": "num_gpus",
    "--memory": "memory",
    "--resources": "resources",
    "--labels": "labels",
    "--object-store-memory": "object_store_memory",
    "--object-spilling-directory": "spill_directory",
}
"""The flags of `ray start` that are settings of a zray node."""
_WITHOUT_EFFECT = (
    *("--include-dashboard", "--dashboard-host", "--dashboard-agent-listen-port"),
    *("--dashboard-agent-grpc-port", "--runtime-env-agent-port", "--metrics-export-port"),
    *("--ray-client-server-port", "--min-worker-port", "--max-worker-port", "--worker-port-list"),
)
"""The flags of `ray start` that configure servers which a zray node does not have."""


def main(arguments: list[str]) -> int:
    """Run a command, and return its exit code."""

    def run() -> Any:
        options = parse(arguments)
        return options.run(options)

    try:
        return run_guarded(run, as_json=False, program="ray")
    except KeyboardInterrupt:
        return 130


# -- the command line ----------------------------------------------------------------------------


def parse(arguments: list[str]) -> Namespace:
    """Parse a command line. Raise OptionError with the name of any flag that is not supported."""
    options, unknown = _parser().parse_known_args(arguments)
    words = getattr(options, "entrypoint", [])
    if words[:1] == ["--"]:
        del words[0]
    elif words and words[0].startswith("-"):  # argparse takes --flag="a b" for an argument.
        unknown.append(words[0])
    if unknown:
        # The message omits the values, which may be passwords.
        flags = [word.partition("=")[0] for word in unknown if word.startswith("-")] or unknown
        raise errors.OptionError(
            f"`{options.name}` does not support {', '.join(flags)}, because `ray` is an alias of"
            f" zray here: see `{options.name} --help`",
            option=flags[0],
        )
    return options


def _parser() -> ArgumentParser:
    text = "This command is an alias of zray, and not Ray. `zray-node` has all other commands."
    root = ArgumentParser("ray", f"ray COMMAND ...\n\n{text}\n", allow_abbrev=False)
    version = next((each.version for each in metadata.distributions(name="ray")), RAY_VERSION)
    root.add_argument("--version", action="version", version=f"ray, version {version}")
    commands = root.add_subparsers(prog="ray", required=True, metavar="COMMAND")

    start = _add_command(commands, "start", _start)
    start.add_argument("--head", action="store_true", help="start a new cluster")
    for flag, setting in _SETTING_OF.items():
        start.add_argument(flag, dest=setting, help=config.SETTINGS[setting].description)
    start.add_argument("--node-manager-port", help="the port of a node other than the head")
    start.add_argument("--dashboard-port", type=int, help="the port in http:// addresses of jobs")
    start.add_argument("--temp-dir", help="the parent of the node's directory")
    start.add_argument("--block", action="store_true", help="wait until the node exits")
    start.add_argument("--disable-usage-stats", action="store_true", help="zray collects none")
    for flag in _WITHOUT_EFFECT:
        start.add_argument(flag, dest=flag, help=SUPPRESS)
    stop = _add_command(commands, "stop", _stop)
    stop.add_argument("-f", "--force", action="store_true", help="kill nodes that do not exit")
    _add_client_command(commands, "status", _status)
    _add_client_command(commands, "health-check", _health_check)

    job = commands.add_parser("job", help="Submit and manage jobs.")
    commands = job.add_subparsers(required=True, metavar="COMMAND")
    submit = _add_client_command(commands, "submit", _submit)
    source = submit.add_mutually_exclusive_group()
    source.add_argument("--runtime-env", metavar="FILE", help="a runtime_env in YAML or JSON")
    source.add_argument("--runtime-env-json", metavar="JSON", help="a runtime_env")
    submit.add_argument("--working-dir", metavar="DIR", help="the directory to upload")
    submit.add_argument("--submission-id", "--job-id", metavar="ID", help="the job's id")
    submit.add_argument("--metadata-json", metavar="JSON", default="{}", help="strings by name")
    submit.add_argument("entrypoint", nargs=REMAINDER, help="a shell command, after --")
    logs = _add_client_command(commands, "logs", _job_logs)
    logs.add_argument("-f", "--follow", action="store_true", help="print until the job ends")
    stop = _add_client_command(commands, "stop", _job_stop)
    for parser in (submit, stop):
        parser.add_argument("--no-wait", action="store_true", help="return before the job ends")
    for parser in (logs, stop, _add_client_command(commands, "status", _job_status)):
        parser.add_argument("job_id")
    _add_client_command(commands, "list", _job_list)
    return root


def _add_command(group: Any, name: str, run: Callable[[Namespace], Any]) -> ArgumentParser:
    parser: ArgumentParser = group.add_parser(
        name, help=run.__doc__, description=run.__doc__, allow_abbrev=False
    )
    parser.set_defaults(run=run, name=parser.prog)
    return parser


def _add_client_command(group: Any, name: str, run: Callable[[Namespace], Any]) -> ArgumentParser:
    parser = _add_command(group, name, run)
    parser.add_argument("--address", help="HOST:PORT or http://HOST:PORT; default: RAY_ADDRESS")
    return parser


# -- nodes ---------------------------------------------------------------------------------------


def node_settings(options: Namespace) -> dict[str, Any]:
    """Translate the flags of `ray start` to the settings of `zray-node start`."""
    if options.head == (options.join is not None):
        raise errors.OptionError("`ray start` needs either --head or --address", option="head")
    settings = {name: getattr(options, name) or None for name in _SETTING_OF.values()}
    if not options.head:
        join = discovery.resolve_localhost(options.join)
        return settings | {"join": join, "port": options.node_manager_port or options.port}
    values = config.resolve(settings, called="ray start").values
    settings["host"] = values.get("host", "0.0.0.0")
    settings["port"] = values.get("port", addresses.HEAD_PORT)
    if options.dashboard_port not in (None, addresses.DASHBOARD_PORT):
        label = {addresses.DASHBOARD_PORT_LABEL: str(options.dashboard_port)}
        settings["labels"] = values.get("labels", {}) | label
    return settings | {"head": True}


def _start(options: Namespace) -> int:
    """Start a node, as `zray-node start` does."""
    settings = node_settings(options)
    unused = [flag for flag in _WITHOUT_EFFECT if getattr(options, flag) is not None]
    if options.head and options.node_manager_port:
        unused.append("--node-manager-port")
    if unused:
        print(f"ray: zray starts no server for {', '.join(unused)}", file=sys.stderr)
    # Scripts export it for `ray job`. It would override "auto" in the subprocesses of workers.
    os.environ.pop("RAY_ADDRESS", None)
    # A new directory gives a new cluster, as in Ray. The default one would resume the last cluster.
    directory = new_directory(options.temp_dir)
    try:
        return nodes.start(settings, directory, block=options.block, as_json=False)
    except errors.ZrayError:
        if node_directory.running_pid(directory) is None:
            shutil.rmtree(directory, ignore_errors=True)
        raise


def _stop(options: Namespace) -> int:
    """Stop your nodes on this machine, as `zray-node stop --all` does."""
    return nodes.stop_all(force=options.force, as_json=False)


def _status(options: Namespace) -> None:
    """Show the cluster's nodes and the usage of its resources."""
    with addresses.cluster_target(options.address).node() as node, AdminClient(node) as client:
        rows, resources = client.query("nodes"), client.query("resources")
    print("Node status\n-----------\nActive:")
    for row in rows:
        if row["Alive"]:
            print(f" 1 node_{row['NodeID']}")
    print("\nResources\n---------\nTotal Usage:")
    for name, total in sorted(resources["total"].items()):
        used = total - resources["available"].get(name, 0)
        if name in (MEMORY, STORE):
            print(f" {used / 2**30:.2f}GiB/{total / 2**30:.2f}GiB {name}")
        elif not name.startswith("node:"):
            print(f" {round(float(used), 4)}/{float(total)} {name}")
    print("\n`zray-node status` shows waiting work and problems.")


def _health_check(options: Namespace) -> None:
    """Exit with 0 if the cluster's GCS answers."""
    with addresses.cluster_target(options.address).node() as node, AdminClient(node) as client:
        JobTable(client.request).supervised()


# -- jobs ----------------------------------------------------------------------------------------


def shell_command(words: list[str]) -> str:
    """Quote each word of an entrypoint, as Ray 2.61 does. A single word is a whole command."""
    if len(words) == 1:
        return words[0]
    # A script for an earlier Ray would otherwise succeed without running its second command.
    if operators := [word for word in words[1:-1] if word in ("&&", "||")]:
        raise errors.OptionError(
            f"`ray job submit` quotes every word, so {operators[0]} would not reach the shell."
            " Pass the whole command as one word, such as -- 'python a.py && python b.py'",
            option="entrypoint",
        )
    return shlex.join(words)


def _submit(options: Namespace) -> int:
    """Run a shell command as a detached job. The exit code is 1 if the job fails."""
    from zray.jobs import submission

    command = shell_command(options.entrypoint)
    if not command.strip():
        raise errors.OptionError("`ray job submit` needs a command after --", option="entrypoint")
    source = options.runtime_env or options.runtime_env_json or None
    runtime_env = job_env.from_options(source, options.working_dir)
    job_id = new_job_id(options.submission_id)
    spec = JobSpec(job_id, command, [], shell_command=command)
    spec = spec._replace(metadata=_parse_metadata(options.metadata_json))
    target = addresses.job_target(options.address)
    with target.node() as directory:
        submission.submit(directory, spec.with_runtime_env(runtime_env))
    print(f"Job '{job_id}' submitted successfully")
    for verb in ("logs", "status", "stop"):
        print(f"  ray job {verb} {job_id}", flush=True)
    if options.no_wait:
        return 0
    job = jobs.logs(target, job_id, None, follow=True)
    _report(job)
    return int(job.state == "failed")


def _parse_metadata(text: str) -> dict[str, str]:
    try:
        value = json.loads(text)
    except ValueError:
        value = None
    if not isinstance(value, dict) or not all(isinstance(each, str) for each in value.values()):
        raise errors.OptionError("--metadata-json must be an object of strings", option="metadata")
    return value


def _find_job(options: Namespace) -> tuple[Target, DetachedJob]:
    """Return a job by its whole id. A prefix would let "run-1" stop the job "run-10"."""
    target = addresses.job_target(options.address)
    with target.node() as node, AdminClient(node) as client:
        return target, JobTable(client.request).get(options.job_id)


def _job_logs(options: Namespace) -> None:
    """Print a job's output."""
    target, job = _find_job(options)
    job = jobs.logs(target, job.job_id, None, follow=options.follow)
    if options.follow:
        _report(job)


def _job_status(options: Namespace) -> None:
    """Print a job's state."""
    _target, job = _find_job(options)
    _report(job)


def _job_stop(options: Namespace) -> None:
    """Stop a job, as `zray-node cancel` does."""
    target, job = _find_job(options)
    _report(jobs.cancel(target, job.job_id, wait=not options.no_wait))


def _job_list(options: Namespace) -> None:
    """List the submitted jobs."""
    for job in JobSubmissionClient(options.address).list_jobs():
        print(job.submission_id, job.status, job.entrypoint)


def _report(job: DetachedJob) -> None:
    if job.state == "running":
        print(f"Status for job '{job.job_id}': RUNNING")
    else:
        print(f"Job '{job.job_id}' {'was stopped' if job.state == 'stopped' else job.state}")
    if job.state == "failed":
        print(f"Status message: {describe_end(job)}")
