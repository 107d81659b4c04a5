"""Tests unusual installations and kernels."""

import os
import pathlib
import shutil

import numpy
import pytest


def run(place, program, *, startup="", path=()):
    """Run a program with an embedded node; `startup` runs first in every process."""
    folder = place.program(startup, "sitecustomize.py", "site").parent
    search_path = os.pathsep.join(map(str, [folder, *path]))
    child = place.launch(program, embedded=True, env={"PYTHONPATH": search_path})
    out, err = child.communicate(timeout=50)
    assert child.returncode == 0, out + err
    return out


BLAS_THREADS = """
import ctypes, glob, os, shutil, sys
for name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ.pop(name, None)
import numpy, zray

(path,) = glob.glob(os.path.dirname(numpy.__file__) + ".libs/*openblas*")
assert "my project" in path

@zray.remote(num_cpus=2, max_retries=0)
def threads():
    library = ctypes.CDLL(os.path.basename(path), os.RTLD_NOLOAD)
    return library.scipy_openblas_get_num_threads64_()

zray.init(num_cpus=2)
zray.get(zray.remote(lambda: 0).remote())
if {upgraded}:
    shutil.copy(path, path + ".new")
    os.replace(path + ".new", path)
print(zray.get(threads.remote(), timeout=30))
"""


@pytest.mark.parametrize("upgraded", [False, True], ids=["in-place", "replaced-while-loaded"])
def test_numpy_in_a_directory_with_a_space_gets_its_threads(place, upgraded):
    installed, folder = pathlib.Path(numpy.__file__).parent, place.folder / "my project"
    if not list(installed.parent.glob("numpy.libs/libscipy_openblas64*")):
        pytest.skip("this numpy does not bundle OpenBLAS")
    for source in (installed, installed.with_name("numpy.libs")):
        shutil.copytree(source, folder / source.name, ignore=shutil.ignore_patterns("tests"))
    assert run(place, BLAS_THREADS.format(upgraded=upgraded), path=[folder]) == "2\n"


NO_SUBREAPER = """
import ctypes, errno
def prctl(*_arguments):
    ctypes.set_errno(errno.EINVAL)
    return -1
ctypes.CDLL.prctl = staticmethod(prctl)
"""
PRINT_LOG = """
import zray
node = zray.init(num_cpus=1)
print(zray.get(zray.remote(lambda: "ran").remote(), timeout=30))
print(open(node.address + "/node.log").read())
"""


def test_tasks_run_without_subreaper_support_and_the_log_warns_about_it(place):
    out = run(place, PRINT_LOG, startup=NO_SUBREAPER)
    assert out.startswith("ran\n")
    assert "this kernel has no child subreapers" in out
