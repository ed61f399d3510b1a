"""The Durable Streams server: a Raft-replicated node, and a stateless HTTP gateway.

The only public name is ``EmbeddedNode``, which runs a node inside another program. The packages are layers, listed
here from lowest to highest. Each imports only lower layers; import-linter enforces this (see ``pyproject.toml``).

- ``common``: IDs, errors, limits and clocks.
- ``egress``: the outbound HTTP client and its URL allowlist.
- ``config``: settings, their sources and their validation.
- ``telemetry``: metrics, logs, health checks and tracing.
- ``raft``: the sans-I/O Raft core.
- ``streams``: the deterministic stream state machine. It does not import ``raft``.
- ``api``: the stream service interface that the HTTP and gRPC front ends call.
- ``net``: listeners, TLS and certificates.
- ``auth``: authentication, scopes and rate limits.
- ``storage``: the key-value interface, the key schema, and the RocksDB and in-memory stores.
- ``replica``: the sans-I/O replica, which combines Raft, the state machine and storage.
- ``transport``: connections between nodes.
- ``driver``: the asyncio loop that runs the replica and performs its I/O.
- ``membership``: bootstrap, joining and membership changes.
- ``service``: the node's implementation of ``api``, with expiry, retention and quotas.
- ``cold_tier``: the upload of old data to a bucket, and the deletion of its garbage.
- ``admin``: status, checkpoints, restore and offline recovery.
- ``http_api``: the Durable Streams protocol as an ASGI application.
- ``http_server``: the HTTP server and its connection limits.
- ``grpc_api``: the gRPC services.
- ``gateway``: the standalone gateway's implementation of ``api``, on top of the SDK.
- ``features``: subscriptions, Yjs, state and the durable proxy, which are independent of each other.
- ``server``: the composition roots of the node, the gateway and the embedded node.
- ``cli``: the server's commands.
"""

import sys
from typing import TYPE_CHECKING

from durable_streams_cluster.common.version import __version__
from durable_streams_common.platforms import describe_linux_requirement, describe_python_requirement, is_python_too_new

if TYPE_CHECKING:
    from durable_streams_cluster.server.embedded import EmbeddedNode

__all__ = ["EmbeddedNode", "__version__"]


def __getattr__(name: str) -> object:
    """Import ``EmbeddedNode`` on first use, so that the command line works without the node's dependencies."""
    if name != "EmbeddedNode":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        from durable_streams_cluster.server.embedded import EmbeddedNode
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if package.startswith("durable_streams"):
            raise
        text = f"{name} needs the package {package!r}; try: pip install 'durable-streams-cluster[cluster]'"
        if sys.platform == "win32":  # The extra cannot be installed there.
            text = describe_linux_requirement(name)
        elif is_python_too_new():
            text = describe_python_requirement(name)
        raise ModuleNotFoundError(text, name=error.name) from error
    return EmbeddedNode
