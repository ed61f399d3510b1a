"""A tool that opens data directories as a node would, without serving.

Usage: ``python -m tests.robustness.power_loss.probe DIRECTORY...``.

It prints one JSON line per directory, with the last batch sequence number or the error. A power cut has many possible
outcomes, and this tool tests several of them for the cost of one process start.
"""

import json
import logging
import sys
from pathlib import Path

from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from tests.cluster.replica.harness import make_single_replica


def probe(directory: Path) -> dict[str, object]:
    kv = RocksKv.open(directory, memory_budget=64 * MIB)
    try:
        make_single_replica(kv, Now(0, 0))
    finally:
        kv.close()
    return {"last_seq": kv.last_seq}


if __name__ == "__main__":
    logging.disable()
    for argument in sys.argv[1:]:
        try:
            result = probe(Path(argument))
        except Exception as error:
            result = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(result), flush=True)
