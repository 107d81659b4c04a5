"""`zray-node launch`, which copies a deployment template into the current directory."""

import os
import shutil
from pathlib import Path

from zray import errors

LAUNCHERS = {
    "ssh": (("ssh-launch",), "./ssh-launch up hosts.txt"),
    "slurm": (("slurm.sh",), "sbatch --nodes 4 slurm.sh train.py"),
    "kubernetes": (("kubernetes.yaml",), "kubectl apply -f kubernetes.yaml"),
    "kubernetes-autoscale": (
        ("kubernetes-autoscale.yaml",),
        "kubectl apply -f kubernetes-autoscale.yaml",
    ),
    "systemd": (
        tuple(f"systemd/{name}" for name in ("zray-head.service", "zray-node.service", "node.env")),
        "cp zray-*.service /etc/systemd/system/",
    ),
}
"""The files of each template, and the command to run next."""
_TEMPLATES = Path(__file__).parents[1] / "deploy"


def launch(kind: str) -> int:
    """Copy a template without overwriting any file, and return the exit code."""
    if kind not in LAUNCHERS:
        raise errors.OptionError(f"{kind}: there are {', '.join(LAUNCHERS)}", option="kind")
    files, next_command = LAUNCHERS[kind]
    names = [os.path.basename(file) for file in files]
    if existing := [name for name in names if os.path.lexists(name)]:
        raise errors.OptionError(
            f"{', '.join(existing)} is here already: move it away", option="kind"
        )
    for file, name in zip(files, names, strict=True):
        shutil.copy(_TEMPLATES / file, name)
    print(f"wrote {', '.join(names)}. Read the comments at the top, then run: {next_command}")
    return 0
