"""Builds the command that runs a Ray program with loopback as its only network.

Ray queries cloud metadata servers when it starts, even with usage statistics turned off.
"""

from pathlib import Path

RAY_VARIABLE = "RAY_PYTHON"
"""The environment variable that names a Python with the package ray."""


def isolated_command(python: str, script: str, home: Path) -> list[str]:
    """Return the command for a script of this directory. Ray keeps its files in `home`."""
    (home / "ray_bootstrap_config.yaml").write_text("{}")
    return [
        *("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"'),
        *("sh", "env", f"HOME={home}", f"RAY_TMPDIR={home}", "RAY_USAGE_STATS_ENABLED=0"),
        *(python, "-I", str(Path(__file__).with_name(script))),
    ]
