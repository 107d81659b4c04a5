"""Combines the user's options for sbatch with the resources of a node type.

sbatch refuses two options for the same resource, and an option overrides its SBATCH_* variable.
zray therefore requests a resource only if the user has not done so in any spelling.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from zray.host.slurm_allocation import required_memory_bytes

_CPUS = ("cpus-per-task", "cpus-per-gpu")
_GPUS = ("gpus", "gpus-per-node", "gpus-per-socket", "gpus-per-task")
_MEMORY = ("mem", "mem-per-cpu", "mem-per-gpu")
_TASKS = ("ntasks", "ntasks-per-node", "tasks-per-node", "ntasks-per-gpu")
REFUSED = ("array", "wrap", "wait", "test-only")
"""With these options, sbatch does not queue exactly one node and return."""
_FREE_TEXT = ("comment", "job-name")
_LONG = (
    *(*_CPUS, *_GPUS, *_MEMORY, *_TASKS, *REFUSED, *_FREE_TEXT),
    *("gres", "tres-per-task", "mincpus", "signal", "clusters"),
)
_SHORT = {
    **{"a": "array", "c": "cpus-per-task", "G": "gpus"},
    **{"M": "clusters", "n": "ntasks", "W": "wait"},
}
_SHORT_FLAGS = "hHOQsvVW"
_VARIABLES = {
    "SLURM_CLUSTERS": "clusters",
    "SBATCH_MEM_PER_NODE": "mem",
    **{
        f"SBATCH_{name.upper().replace('-', '_')}": name
        for name in (
            *(*_GPUS, "cpus-per-gpu", "mem-per-cpu", "mem-per-gpu"),
            *("gres", "tres-per-task", "signal", "clusters"),
        )
    },
}
_SHUTDOWN_S = 5
"""The time that a node needs after its drain."""


def parse(args: Sequence[str], environ: Mapping[str, str]) -> dict[str, str]:
    """Return the values of the options that matter to zray, by their full long names."""
    given = {name: environ[each] for each, name in _VARIABLES.items() if environ.get(each)}
    return given | {name: value for name, value in _options(list(args)) if name}


def _options(words: list[str]) -> Iterator[tuple[str | None, str]]:
    """Split words as getopt_long() does. Python's getopt would need every option of every site."""
    while words:
        word = words.pop(0)
        if word.startswith("--"):
            prefix, equals, value = word[2:].partition("=")
            name = min((each for each in _LONG if each.startswith(prefix)), key=len, default=None)
            if not equals and words and (name in _FREE_TEXT or not words[0].startswith("-")):
                value = words.pop(0)
            yield name, value
        elif word.startswith("-"):
            rest = word[1:].lstrip(_SHORT_FLAGS)
            yield from ((_SHORT.get(flag), "") for flag in word[1:].removesuffix(rest))
            if rest and rest != "k":  # The value of -k is optional.
                yield _SHORT.get(rest[0]), rest[1:] or (words.pop(0) if words else "")


def for_node(
    settings: Mapping[str, Any], args: Sequence[str], environ: Mapping[str, str]
) -> list[str]:
    """Return the options of a job that runs one node with these settings."""
    given = parse(args, environ)

    def lacks(*names: str) -> bool:
        return given.keys().isdisjoint(names)

    per_task = given.get("tres-per-task", "")
    options = []
    if lacks(*_CPUS) and "cpu" not in per_task:
        name = "cpus-per-task" if lacks(*_TASKS) else "mincpus"
        options.append(f"--{name}={max(1, math.ceil(settings['num_cpus']))}")
    if lacks("signal"):
        # B: only the node gets the signal, and its workers finish their tasks.
        options.append(f"--signal=B:TERM@{math.ceil(settings['drain_s']) + _SHUTDOWN_S}")
    if lacks(*_MEMORY) and (nbytes := required_memory_bytes(settings)):
        options.append(f"--mem={math.ceil(nbytes / 2**20)}M")
    gres = [each for each in given.get("gres", "").split(",") if each]
    kinds = {each.removeprefix("gres:").removeprefix("gres/").split(":")[0] for each in gres}
    has_gpus = kinds & {"gpu", "mps", "shard", "none"} or "gpu" in per_task or not lacks(*_GPUS)
    merged: list[str] = []
    if settings["num_gpus"] and not has_gpus:
        # Only the last --gres counts, so it must repeat the user's other resources.
        request = ",".join([*gres, f"gpu:{math.ceil(settings['num_gpus'])}"])
        (merged if gres else options).append(f"--gres={request}")
    return [*options, *args, *merged, "--nodes=1", *(["--ntasks=1"] if lacks(*_TASKS) else [])]
