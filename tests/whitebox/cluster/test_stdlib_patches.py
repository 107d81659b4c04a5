"""The table of patches agrees with a scan of the standard library in a real worker."""

import os
import sys
from types import FunctionType

import pytest

import zray
from zray.host.stdlib_patches import PATCHES


@pytest.mark.usefixtures("own_nodes")
def test_the_table_lists_exactly_what_a_worker_replaces():
    class Scanner:
        def scan(self):
            """Return the names of each function or object of zray in the standard library."""
            owners = {
                name: module
                for name, module in [*sys.modules.items()]
                if name.partition(".")[0] in sys.stdlib_module_names
            }
            for name, module in [*owners.items()]:
                classes = [each for each in vars(module).values() if isinstance(each, type)]
                owners |= {f"{name}.{each.__name__}": each for each in classes}
            found, package = {}, os.path.dirname(zray.__file__)
            for prefix, owner in owners.items():
                for name, value in vars(owner).items():
                    if str(type(value).__module__).startswith("zray.") or (
                        type(value) is FunctionType
                        and value.__code__.co_filename.startswith(package)
                    ):
                        found.setdefault(id(value), set()).add(f"{prefix}.{name}")
            return [*found.values()]

    with zray.init("local", num_cpus=1):
        found = zray.get(zray.remote(recovery="replay")(Scanner).remote().scan.remote())
    here = [each for each in PATCHES if "worker" in each.where and "cluster" not in each.where]
    listed = {name for each in here for name in each.names}
    # A module that is imported later binds a replacement under a name of its own.
    assert not [names for names in found if names.isdisjoint(listed)]
    unscanned = {"__main__.__getattr__", "cloudpickle.cloudpickle._lookup_class_or_track"}
    assert listed.difference(*found) == unscanned
