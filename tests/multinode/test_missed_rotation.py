"""A member that misses the rotation of the head's key is told so, and so is the operator."""

import json

from tests.cluster.nodes import Place


def test_a_missed_rotation_is_named_on_both_sides(place: Place) -> None:
    head = str(place.folder / "keys")
    place.start("--head", "--host", "127.0.0.1", "--port", "0", "--keys", head)
    address = json.loads((place.node / "node.json").read_text())["address"]

    def keys(*arguments: str) -> dict[str, object]:
        return json.loads(place.run("keys", *arguments, "--dir", head, "--json").stdout)

    def connect(member: str) -> str:
        return place.run("list", "nodes", "--address", address, "--keys", member).stderr

    for member in ("away", "present"):
        keys("issue", member, "--role", "client")
    keys("add")
    assert not connect("present")
    keys("activate")
    keys("issue", "later", "--role", "client")
    assert keys("retire", "head")["without_new_key"] == ["away"]
    assert "rotated" in connect("away")
    assert not connect("present")
