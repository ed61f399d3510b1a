"""A three-node cluster whose processes a test can start and stop individually."""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import httpx

from tests.support.server_process import LOOPBACK, Server

NODE_NAMES = ("n1", "n2", "n3")


@contextlib.contextmanager
def three_node_cluster(
    directory: Path, overrides: Mapping[str, Server] | None = None, extra_args: Sequence[str] = ()
) -> Iterator[dict[str, Server]]:
    """Start three nodes, yield them by name once they are ready, and kill them on exit.

    Args:
        directory: The parent of the nodes' directories.
        overrides: Servers to use instead of the default ones, by name.
        extra_args: Additional command-line arguments for every node.
    """
    servers = {name: (overrides or {}).get(name) or Server(directory / name) for name in NODE_NAMES}
    members = ",".join(f"{name}={LOOPBACK}:{server.ports['peer']}" for name, server in servers.items())
    for name, server in servers.items():
        server.arguments = ["--node", name, "--initial-cluster", members, *extra_args]
    try:
        start_servers(*servers.values())
        yield servers
    finally:
        for server in servers.values():
            if server.process is not None and server.process.running:
                server.kill()


def start_servers(*servers: Server) -> None:
    for server in servers:
        server.launch()
    for server in servers:
        assert server.process is not None
        server.process.wait_ready()


def get_readiness(server: Server) -> str:
    with contextlib.suppress(httpx.TransportError):
        return httpx.get(f"{server.ops_url}/readyz?verbose").text
    return ""
