"""A local NATS server with JetStream (Debian's nats-server with default settings, which does not fsync a publish)."""

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path

from benchmarks.loadgen.tokens import Endpoint
from benchmarks.systems.base import running_program
from tests.support.server_process import LOOPBACK, free_ports


@contextlib.contextmanager
def running_nats(data_dir: Path) -> Iterator[Endpoint]:
    port = free_ports(1)[0]
    program = shutil.which("nats-server") or "/usr/sbin/nats-server"
    command = [program, "--addr", LOOPBACK, "--port", str(port), "--jetstream", "--store_dir", str(data_dir)]
    with running_program(command, data_dir, port) as pid:
        yield Endpoint(port, [pid], "nats")
