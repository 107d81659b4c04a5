"""The pytest fixture ``zray_cluster``.

pytest loads this module through the pytest11 entry point in every project that has zray installed.
It must therefore import nothing but pytest until a test uses the fixture.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from zray.testing import Cluster


@pytest.fixture
def zray_cluster() -> Iterator["Cluster"]:  # noqa: UP037
    """Yield an empty zray.testing.Cluster. After the test, disconnect and stop its nodes."""
    from zray.testing import Cluster

    with Cluster() as cluster:
        yield cluster
