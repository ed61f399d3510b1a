"""A local Redis that fsyncs every append, alone or with replicas."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

from benchmarks.loadgen.tokens import Endpoint
from benchmarks.systems.base import running_program
from tests.support.server_process import LOOPBACK, free_ports, wait_until


@contextlib.contextmanager
def running_redis(data_dir: Path, replica_count: int = 0) -> Iterator[Endpoint]:
    """Yield the endpoint of the primary. Its ``backend_targets`` also has the replicas."""
    ports = free_ports(1 + replica_count)
    data_dir.mkdir()
    with contextlib.ExitStack() as stack:
        pids = []
        for port in ports:
            node_dir = data_dir / str(port)
            command = ["redis-server", "--port", str(port), "--bind", LOOPBACK, "--dir", str(node_dir), "--save", ""]
            command += ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"]
            if port != ports[0]:
                command += ["--replicaof", LOOPBACK, str(ports[0])]
            pids.append(stack.enter_context(running_program(command, node_dir, port)))
        if replica_count:
            wait_until(lambda: _count_synced_replicas(ports[0]) == replica_count, "the replicas did not catch up")
        yield Endpoint(ports[0], pids, "redis", backend_targets=[f"{LOOPBACK}:{port}" for port in ports])


def _count_synced_replicas(port: int) -> int:
    """Write a key, and return the number of replicas that sync it within 100 ms."""
    commands = "SET probe 1\nWAITAOF 1 9 100\n"
    output = subprocess.check_output(["redis-cli", "-h", LOOPBACK, "-p", str(port)], input=commands, text=True)
    return int(output.split()[-1])
