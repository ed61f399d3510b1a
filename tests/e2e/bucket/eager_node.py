"""A node entry point that offloads even one byte within milliseconds, and downloads a block for every read.

Usage: ``python -m tests.e2e.bucket.eager_node INTERVAL_S serve ...``. INTERVAL_S is the time between the rounds of the
leader's tasks. The values are patched because the server has no settings for them.
"""

import sys
from collections.abc import Iterable

from durable_streams_client.cli.main import main
from durable_streams_cluster.service import background, local
from durable_streams_cluster.service.cold_reader import ColdReader
from durable_streams_cluster.streams import packing
from durable_streams_cluster.streams.objects import ColdExtent


class EvictingReader(ColdReader):
    """A cold reader that evicts each block as soon as no operation holds it."""

    def _release(self, extents: Iterable[ColdExtent]) -> None:
        max_bytes, self._max_bytes = self._max_bytes, 0
        super()._release(extents)
        self._max_bytes = max_bytes


if __name__ == "__main__":
    background.INTERVAL_S, packing.MIN_PACK_BYTES = float(sys.argv[1]), 1
    assert local.ColdReader is ColdReader, "service.local no longer imports the cold reader"
    local.ColdReader = EvictingReader
    sys.exit(main(sys.argv[2:]))
