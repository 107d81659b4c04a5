"""`zray-node kill`, which ends one actor."""

import json
import re
from typing import Any

from zray import errors
from zray.launch.admin_client import AdminClient
from zray.protocol import knobs
from zray.protocol.sizes import first_items

_PREFIX = re.compile(r"[0-9a-f]{4,32}")
"""A shorter prefix could be a mistyped name."""
_MATCHES_SHOWN = knobs.counts(10)
"""The number of matching actors that an error lists."""
_ROWS_MAX = knobs.raises(1000)
"""The number of actors that may match the target of `zray-node kill`. More raise OptionError."""


def kill(
    directory: str, target: str, *, namespace: str | None, restart: bool, as_json: bool
) -> None:
    """Kill the living actor with this name, id or id prefix, and wait until it has stopped.

    Raises:
        ActorNotFoundError: no living actor matches.
        OptionError: several actors match.
        ClusterError: a node that may have a match did not reply.
    """
    with AdminClient(directory) as client:
        actor = _find(client, target, namespace)
        is_alive = client.kill_actor(bytes.fromhex(actor["actor_id"]), no_restart=not restart)
    if as_json:
        fields = {name: actor[name] for name in ("actor_id", "class_name", "name")}
        print(json.dumps({**fields, "restarts": is_alive}))
    elif restart:
        result = "it restarts" if is_alive else "it had no restarts left, and is dead"
        print(f"killed {_describe(actor)}: {result}")
    else:
        print(f"killed {_describe(actor)}")


def _find(client: AdminClient, target: str, namespace: str | None) -> dict[str, Any]:
    def living(*filters: list[str], search: str = "") -> list[dict[str, Any]]:
        every = [["state", "!=", "DEAD"], *filters]
        if namespace is not None:
            every.append(["ray_namespace", "=", namespace])
        reply = client.query("state", of="actors", filters=every, search=search, limit=_ROWS_MAX)
        if reply["is_truncated"]:
            knobs.reached("_ROWS_MAX")
            text = f"too many actors match {target!r}: give --namespace, or more of the id"
            raise errors.OptionError(text, option="actor")
        missing.update(reply["missing"])
        return [row for row in reply["rows"] if namespace in (None, row["ray_namespace"])]

    missing: dict[str, str] = {}
    matches = [row for row in living(["name", "=", target]) if row["name"] == target != ""]
    if not matches and _PREFIX.fullmatch(prefix := target.lower()):
        matches = [row for row in living(search=prefix) if row["actor_id"].startswith(prefix)]
    if len(matches) > 1:
        listed = "".join(
            f"\n  {_describe(row)}"
            for row in first_items(matches, _MATCHES_SHOWN, lambda: knobs.reached("_MATCHES_SHOWN"))
        )
        more = "\n  …" if len(matches) > _MATCHES_SHOWN else ""
        raise errors.OptionError(
            f"several actors match {target!r}: give --namespace, or more of the id{listed}{more}",
            option="actor",
        )
    if missing and not (matches and matches[0]["actor_id"] == target.lower()):
        reasons = "; ".join(f"{source}: {reason}" for source, reason in missing.items())
        raise errors.ClusterError(
            f"a node that may have an actor {target!r} did not reply ({reasons}): try again, or"
            " give the whole id"
        )
    if not matches:
        place = "" if namespace is None else f" in namespace {namespace!r}"
        raise errors.ActorNotFoundError(
            f"no living actor{place} has the name {target!r}, or an id that begins with it (give at"
            " least 4 digits): `zray-node list actors` shows them",
            name=target,
        )
    return matches[0]


def _describe(row: dict[str, Any]) -> str:
    name = f" {row['name']!r} in namespace {row['ray_namespace']!r}" if row["name"] else ""
    return f"actor{name} of class {row['class_name']} ({row['actor_id']})"
