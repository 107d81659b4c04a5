"""`zray-node keys`, which lists, issues, rotates and revokes the keys of a running cluster.

Changes are made in the key directory of a node that replicates the GCS tables. That node publishes
them, and all other nodes apply them within a second. No command prints a secret key.
"""

import contextlib
import json
import os
import shlex
import time
from typing import Annotated, Any

import typer

from zray import errors

app = typer.Typer(
    name="keys",
    no_args_is_help=True,
    description="List, issue, rotate and revoke the keys of a cluster, without stopping it.",
)

KeyDir = Annotated[
    str | None,
    typer.Option(
        "--dir", metavar="DIR", description="The key directory. Default: ~/.zray/cluster."
    ),
]
RoleName = Annotated[
    str, typer.Option("--role", description="The key's role: node, client, gateway or caller.")
]
Out = Annotated[
    str,
    typer.Option(
        "--out",
        metavar="DIR",
        description="A new directory for the keys, to be copied to the other machine.",
    ),
]
Json = Annotated[bool, typer.Option("--json", description="Print only JSON.")]


def _load(directory: str | None) -> Any:
    from zray.net.curve import ClusterKeys

    return ClusterKeys.load(directory)


def _role(name: str) -> Any:
    from zray.protocol.roles import Role

    try:
        return Role(name)
    except ValueError:
        raise errors.OptionError(
            f"{name!r} is not a role: use node, client, gateway or caller", option="role"
        ) from None


def _print_result(report: dict[str, Any], text: str, *, as_json: bool) -> None:
    typer.echo(json.dumps(report) if as_json else text)


@app.command("list")
def list_keys(directory: KeyDir = None, as_json: Json = False) -> None:
    """List all keys with their member, role, state and age. This works on any node."""
    keys = _load(directory)
    own = {pair.public for role in keys.roles for pair in keys.pairs(role)}
    rows = [
        {
            "member": key.member,
            "role": key.role,
            "state": key.state,
            "since": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(key.since)),
            "key": key.public.decode(),
            "secret_is_here": key.public in own,
        }
        for key in keys.acl.keys
    ]
    if as_json:
        version = keys.acl.version
        typer.echo(json.dumps({"directory": keys.directory, "version": version, "keys": rows}))
        return
    typer.echo(f"{'MEMBER':20} {'ROLE':8} {'STATE':8} {'SINCE':21} KEY (* its secret is here)")
    for row in rows:
        marker = "*" if row["secret_is_here"] else ""
        typer.echo(
            f"{row['member']:20} {row['role']:8} {row['state']:8} {row['since']:21}"
            f" {row['key']}{marker}"
        )


@app.command(
    epilog="""Examples:

    zray-node keys issue worker-3 --out worker-3
    zray-node keys issue laptop --role client --out laptop
    zray-node keys issue shop --role caller --out shop
"""
)
def issue(
    member: Annotated[
        str, typer.Argument(description="The member's name. Give each machine its own.")
    ],
    out: Annotated[
        str | None,
        typer.Option(
            metavar="DIR",
            description=(
                "A new directory for the keys, to be copied to that machine. Default: ./MEMBER."
            ),
        ),
    ] = None,
    role: RoleName = "node",
    directory: KeyDir = None,
    as_json: Json = False,
) -> None:
    """Create the keys of a new member, or another key for an existing one.

    Run it on a machine that replicates the GCS tables, such as the head. A member with its own key
    can be revoked without affecting the others.
    """
    out = out or member
    if _role(role) == "caller":
        path = _load(directory).issue_caller(member, out)
        _print_result(
            {"member": member, "role": role, "file": path},
            f"The keys of caller {member} are in {path}, as variables for its program: copy"
            " the file to its machine, and remove it here.",
            as_json=as_json,
        )
        return
    issued = _load(directory).issue(member, _role(role), out)
    public = issued.pair(_role(role)).public.decode()
    report = {"member": member, "role": role, "directory": issued.directory, "public_key": public}
    copied = shlex.quote(os.path.join(out, "keys.json"))
    _print_result(
        report,
        f"The keys of {role} {member} are in {issued.directory}. Copy them to its machine, and"
        " remove them here:\n\n"
        "  ssh MACHINE mkdir -p -m 700 .zray/cluster\n"
        f"  scp -p {copied} MACHINE:.zray/cluster/\n\n"
        "A node that already runs there loads a new key within a second; then: zray-node keys"
        f" retire {member}",
        as_json=as_json,
    )


@app.command()
def export(
    out: Out, role: RoleName = "client", directory: KeyDir = None, as_json: Json = False
) -> None:
    """Copy this directory's key for a role, so that several machines share it as one member."""
    keys = _load(directory)
    exported = keys.export(out, _role(role))
    report = {"member": keys.member(_role(role)), "role": role, "directory": exported.directory}
    _print_result(
        report,
        f"The {role} keys of {keys.member(_role(role))} are in {exported.directory}.",
        as_json=as_json,
    )


@app.command()
def add(role: RoleName = "node", directory: KeyDir = None, as_json: Json = False) -> None:
    """Key rotation, step 1 of 3: create another key for this machine, and publish it."""
    public = _load(directory).add(_role(role)).public.decode()
    _print_result(
        {"role": role, "public_key": public},
        f"{public} is valid, but not in use yet. Every running node learns it within a"
        f" second; when all have: zray-node keys activate --role {role}",
        as_json=as_json,
    )


@app.command()
def activate(role: RoleName = "node", directory: KeyDir = None, as_json: Json = False) -> None:
    """Key rotation, step 2 of 3: start using this machine's newest key."""
    keys = _load(directory)
    public = keys.activate(_role(role)).public.decode()
    _print_result(
        {"role": role, "public_key": public},
        f"This node presents {public} to new connections from now on; open connections"
        f" stay. Then: zray-node keys retire {keys.member(_role(role))}",
        as_json=as_json,
    )


@app.command()
def retire(
    member: Annotated[str, typer.Argument(description="The member whose older keys are retired.")],
    directory: KeyDir = None,
    as_json: Json = False,
) -> None:
    """Key rotation, step 3 of 3: reject new connections that use a member's older keys."""
    keys = _load(directory)
    seen = _seen_keys()
    retired = [key.decode() for key in keys.retire(member)]
    text = "\n".join(f"{key} is retired" for key in retired)
    missed: list[str] = []
    if retired:
        # The members of this directory have the new key.
        own = {keys.member(role) for role in keys.roles}
        current = keys.acl.valid_keys(keys.member_of(retired[0].encode()))[0]
        missed = [each for each in keys.acl.members_without(current, seen) if each not in own]
    if missed:
        text += (
            f"\nThese members have not been seen with the new key, and can't connect to {member}"
            f" without it: {', '.join(missed)}. Give each a new file: zray-node keys issue MEMBER"
            f" --role ROLE{dir_option(keys.directory)}"
        )
    _print_result(
        {"member": member, "retired": retired, "without_new_key": missed},
        text or f"{member} has one key only",
        as_json=as_json,
    )


def _seen_keys() -> dict[str, str]:
    """Ask this user's running nodes for the newest key that each member has been given."""
    from zray.launch import node_address
    from zray.launch.admin_client import AdminClient

    seen: dict[str, str] = {}
    for directory in node_address.running_nodes():
        # Without a node's answer, more members are listed.
        with contextlib.suppress(errors.ZrayError), AdminClient(directory) as client:
            seen = client.query("seen_keys") | seen
    return seen


@app.command(
    epilog="""Examples:

    zray-node keys revoke worker-3
    zray-node keys revoke 'rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7'
"""
)
def revoke(
    who: Annotated[str, typer.Argument(description="A member's name, or a single public key.")],
    directory: KeyDir = None,
    as_json: Json = False,
) -> None:
    """Permanently revoke a member or a key. Its connections close within a second."""
    keys = _load(directory)
    is_member = keys.acl.role_of_member(who) is not None
    revoked = [key.decode() for key in keys.revoke(who if is_member else who.encode())]
    text = "\n".join(f"{key} is revoked" for key in revoked)
    _print_result({"revoked": revoked}, text, as_json=as_json)


def dir_option(directory: str) -> str:
    """Return the --dir option for a key directory, or "" for the default one."""
    from zray.net.curve import default_directory

    if os.path.abspath(directory) == os.path.abspath(default_directory()):
        return ""
    return f" --dir {shlex.quote(directory)}"
