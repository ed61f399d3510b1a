"""A local Redis (Debian's redis-server) that fsyncs every append."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from benchmarks.loadgen.tokens import Endpoint
from benchmarks.systems.base import running_program
from tests.support.server_process import LOOPBACK, free_ports


@contextlib.contextmanager
def running_redis(data_dir: Path) -> Iterator[Endpoint]:
    port = free_ports(1)[0]
    command = ["redis-server", "--port", str(port), "--bind", LOOPBACK, "--dir", str(data_dir), "--save", ""]
    with running_program([*command, "--appendonly", "yes", "--appendfsync", "always"], data_dir, port) as pid:
        yield Endpoint(port, [pid], "redis", backend_targets=[f"{LOOPBACK}:{port}"])
