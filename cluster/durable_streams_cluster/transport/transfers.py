"""Tracking of slow transfers, so that timeouts can tell a slow network from a failed one.

A transfer is *slow* once a connection has ended every read inside a frame for ``PeerLimits.progress_interval_s``. The
receiver then sends a ``PROGRESS`` frame per interval for as long as bytes arrive, and both ends record it here. The
sender cannot tell by itself, because TLS, the kernel and proxies buffer what it has written.
"""

import asyncio

from durable_streams_cluster.common.ids import NodeId


class TransferTracker:
    """Record of the peers with which a slow transfer, in either direction, made progress within ``window_s``."""

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._active_until_s: dict[NodeId, float] = {}

    def record_progress(self, peer: NodeId) -> None:
        """Record that bytes of a slow transfer to or from ``peer`` have just arrived."""
        self._active_until_s[peer] = asyncio.get_running_loop().time() + self._window_s

    def active_peers(self) -> tuple[NodeId, ...]:
        """Return the peers with which a slow transfer is making progress."""
        now_s = asyncio.get_running_loop().time()
        self._active_until_s = {peer: until_s for peer, until_s in self._active_until_s.items() if until_s > now_s}
        return tuple(self._active_until_s)
