"""The tests of tests/multinode/test_remote_drivers.py that need zray's internals."""

import os
import sys
from pathlib import Path

import pytest

import zray
from tests.cluster.nodes import Place
from tests.leaks import Snapshot
from tests.leases import DEFAULT_LEASE_S
from tests.multinode.test_remote_drivers import address_of, refused
from zray.net.curve import ClusterKeys
from zray.protocol.limits import PROTOCOL_VERSION
from zray.protocol.roles import Role
from zray.testing import Cluster


@pytest.mark.slow
def test_init_fails_with_a_revoked_key(no_leaks: Snapshot, tmp_path: Path) -> None:
    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        cluster.add_node(num_cpus=1)
        assert cluster.keys is not None
        keys = ClusterKeys.load(cluster.keys)
        exported = keys.export(str(tmp_path / "client"), Role.CLIENT)
        keys.revoke(exported.pair(Role.CLIENT).public)
        said = refused(address_of(cluster), keys=exported.directory)
    assert "it does not know our key" in said


OTHER_VERSION = """
import zray.protocol.limits
zray.protocol.limits.OLDEST_PROTOCOL_VERSION = 98
zray.protocol.limits.PROTOCOL_VERSION = 99
"""


def test_init_fails_with_a_different_protocol_version(place: Place, cluster: Cluster) -> None:
    cluster.add_node(num_cpus=1)
    assert cluster.keys is not None
    (place.folder / "sitecustomize.py").write_text(OTHER_VERSION)
    path = os.pathsep.join([str(place.folder), *sys.path])
    child = place.launch(
        "import sys, zray; zray.init(sys.argv[1], keys=sys.argv[2])",
        *(address_of(cluster), cluster.keys),
        embedded=True,
        env={"PYTHONPATH": path},
    )
    _out, err = child.communicate(timeout=40)
    assert "NodeStartError" in err
    release = f"zray {zray.__version__}"
    assert f"{release} (protocols 98 to 99) cannot work with {release}" in err
    assert f"{PROTOCOL_VERSION}): install" in err
    assert "same release" in err
