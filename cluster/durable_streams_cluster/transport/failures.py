"""Descriptions of failing peer connections, for logs and readiness checks."""

import os
import socket
import ssl
from collections.abc import Sequence
from dataclasses import dataclass

from durable_streams_cluster.common.ids import NodeId

MAX_LISTED_FAILURES = 6
MAX_CAUSE_CHARS = 300
"""Limits of a list of failures. The list is part of a node's status, which must fit into ``MAX_HANDSHAKE_BYTES``."""
SETTINGS_HINT = "if this persists, check that this is the peer port, and that both nodes have the same peer TLS setup"
"""Advice for a listener that gives no reason. It may also be a healthy node that is stopping."""


class TlsHandshakeError(OSError):
    """The TCP connection opened, but its TLS handshake failed, or the listener's certificate is not that of a node.

    Attributes:
        was_interrupted: Whether the peer closed the connection or did not respond, as a stopping node may do.
    """

    def __init__(self, error: OSError | ValueError) -> None:
        super().__init__(f"TLS handshake failed: {_describe_tls_error(error)}")
        self.was_interrupted = not isinstance(error, ssl.SSLError | ValueError)


@dataclass(frozen=True, slots=True)
class ConnectionFailure:
    """The latest reason why this node cannot connect to a peer."""

    peer: NodeId
    address: str
    cause: str


@dataclass(frozen=True, slots=True)
class Outage:
    """A period, still in progress, without an outbound connection to a peer."""

    failure: ConnectionFailure
    duration_ms: int


def append_failures(text: str, failures: Sequence[ConnectionFailure]) -> str:
    """Return ``text``, followed by the peer, the address and the cause of each failure."""
    parts = [text]
    for failure in failures[:MAX_LISTED_FAILURES]:
        cause = failure.cause[:MAX_CAUSE_CHARS]
        parts.append(f"no connection to {failure.peer} at {failure.address}: {cause}")
    if len(failures) > MAX_LISTED_FAILURES:
        parts.append("the log lists more failing connections")
    return "; ".join(parts)


def describe_dial_error(error: OSError | ValueError) -> str:
    """Describe a failed dial. For a system error, asyncio's own message has the address instead of the cause."""
    if isinstance(error, socket.gaierror):
        return f"cannot resolve the host name: {error.strerror or error}"
    if isinstance(error, OSError) and error.errno:
        return os.strerror(error.errno)
    return str(error) or "connect timed out"


def _describe_tls_error(error: OSError | ValueError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"certificate verify failed: {error.verify_message} (check the peer's certificate and tls.peer-ca)"
    if isinstance(error, ssl.SSLError):
        return f"{error.reason or error} ({SETTINGS_HINT})"
    if isinstance(error, ValueError):
        return str(error)
    if isinstance(error, ConnectionAbortedError):  # The event loop raises this for ``ssl_handshake_timeout``.
        return "the peer did not respond in time"
    return f"connection closed by peer, which may not use TLS ({SETTINGS_HINT})"
