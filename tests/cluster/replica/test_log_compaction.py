"""The amount of applied log that a node retains."""

import pytest

from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.replica.log_compaction import LogRetention


@pytest.mark.parametrize(("has_peers", "retained_mib"), [(True, 16), (False, 1)])
def test_retained_size_depends_on_peers(has_peers: bool, retained_mib: int) -> None:
    retention = LogRetention((Index(index), MIB) for index in range(1, 41))
    retention.set_has_peers(has_peers=has_peers)
    assert retention.on_appended(())
    assert retention.compact(Index(40), None, 0) == 41 - retained_mib
