"""Prints the oldest releases that pyproject.toml allows, as constraints for pip and uv.

`name>=1.2` becomes `name==1.2`. Transitive dependencies are not constrained.
"""

import re
import tomllib
from pathlib import Path
from typing import Any

BOUND = re.compile(r"(?P<name>[\w.-]+)(\[.*\])?>=(?P<release>[\d.]+)$")


def lower_bounds(project: dict[str, Any]) -> list[str]:
    """Return a constraint for each requirement. Raise ValueError if one has no lower bound."""
    about = project["project"]
    groups = [project["build-system"]["requires"], about["dependencies"]]
    groups += about["optional-dependencies"].values()
    releases: dict[str, str] = {}
    for requirement in (each for group in groups for each in group):
        bound = BOUND.match(requirement)
        if bound is None:
            raise ValueError(f"{requirement!r} has no lower bound of the form name>=1.2")
        release = releases.setdefault(bound["name"], bound["release"])
        if release != bound["release"]:
            raise ValueError(f"{bound['name']} has two lower bounds: {release}, {bound['release']}")
    return [f"{name}=={release}" for name, release in releases.items()]


if __name__ == "__main__":
    text = Path("pyproject.toml").read_text(encoding="utf-8")
    print("\n".join(lower_bounds(tomllib.loads(text))))
