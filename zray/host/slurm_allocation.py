"""Reads the share of this machine that Slurm has allocated to the current job.

A site without cgroups does not enforce an allocation, so only the job's variables describe it.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

VARIABLES = (
    *("SLURM_CPUS_ON_NODE", "SLURM_GPUS_ON_NODE"),
    *("SLURM_MEM_PER_NODE", "SLURM_MEM_PER_CPU", "SLURM_MEM_PER_GPU"),
)


class Allocation(NamedTuple):
    """A job's resources on this machine. An amount is 0 if Slurm states no limit."""

    cpus: int
    gpus: int
    memory_bytes: int

    @classmethod
    def of(cls, environ: Mapping[str, str]) -> Allocation:
        texts = (environ.get(name, "") for name in VARIABLES)
        cpus, gpus, per_node, per_cpu, per_gpu = (int(t) if t.isdecimal() else 0 for t in texts)
        # A job with --mem-per-gpu may also have the partition's default in another variable.
        return cls(cpus, gpus, (per_gpu * gpus or per_node or per_cpu * cpus) << 20)

    def fit(self, settings: Mapping[str, Any]) -> dict[str, Any]:
        """Return a node's settings, with each amount lowered to what this allocation holds."""
        fitted = dict(settings)
        for name, limit in (("num_cpus", self.cpus), ("num_gpus", self.gpus)):
            if limit and fitted.get(name):
                fitted[name] = min(fitted[name], limit)
        if total := self.memory_bytes:
            memory, store = fitted.get("memory"), fitted.get("object_store_memory")
            if not store or store >= total:
                store = _default_store_bytes(min(memory or total, total))
            fitted["object_store_memory"] = store
            if memory:
                fitted["memory"] = min(memory, max(0, total - store))
        return fitted


def required_memory_bytes(settings: Mapping[str, Any]) -> int:
    """Return the allocation for a node's memory and object store, or 0 if neither is set."""
    store = settings.get("object_store_memory")
    memory = settings.get("memory") or store  # The processes need memory beside the store.
    return int(memory + (store or _default_store_bytes(memory))) if memory else 0


def _default_store_bytes(memory_bytes: int) -> int:
    from zray.store.segment import default_capacity_bytes  # Most drivers never need this module.

    return default_capacity_bytes(memory_bytes)
