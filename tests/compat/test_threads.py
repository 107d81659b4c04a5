"""Tests that OMP_NUM_THREADS and numpy's thread count match the CPUs that are held."""

import ctypes
import os

import numpy  # noqa: F401  As workers have it.
import pytest

import zray as ray

pytestmark = pytest.mark.slow


def threads():
    """Return OMP_NUM_THREADS, and OpenBLAS's thread count if numpy bundles it."""
    with open("/proc/self/maps") as file:
        paths = sorted({line.split()[-1] for line in file if "openblas" in line})
    ask = "scipy_openblas_get_num_threads64_"
    counts = [
        getattr(ctypes.CDLL(path), ask)() for path in paths if hasattr(ctypes.CDLL(path), ask)
    ]
    return int(os.environ["OMP_NUM_THREADS"]), *counts


class Asks:
    threads = staticmethod(threads)


def test_the_thread_count_of_a_task_matches_its_cpus():
    task = ray.remote(threads)
    for cpus in (1, 2, 1, 0.5):
        assert set(ray.get(task.options(num_cpus=cpus).remote())) == {max(1, int(cpus))}


def test_the_thread_count_of_an_actor_matches_its_cpus():
    actor = ray.remote(Asks)
    for cpus in (0, 2):
        assert set(ray.get(actor.options(num_cpus=cpus).remote().threads.remote())) == {
            max(1, cpus)
        }


def test_a_thread_count_set_by_the_user_is_kept():
    task = ray.remote(runtime_env={"env_vars": {"OMP_NUM_THREADS": "3"}})(threads)
    assert ray.get(task.options(num_cpus=2).remote())[0] == 3

    @ray.remote
    def sets():
        os.environ["OMP_NUM_THREADS"] = "7"
        return ray.get(ray.remote(threads).options(num_cpus=2).remote())[0]

    assert ray.get(sets.remote()) == 2
