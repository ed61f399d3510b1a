"""Reloading of the CA bundle in HTTP clients, so that the cluster's CA can be replaced while they run."""

import contextlib
import ssl
from pathlib import Path

from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.tls import Tls

CA_CHECK_INTERVAL_S = 1.0
"""The minimum time between two reads of the CA bundle."""


class CaReloader:
    """An httpx request hook that adds the current contents of the CA bundle to an SSL context."""

    def __init__(self, ca: str, context: ssl.SSLContext) -> None:
        self._path = Path(ca)
        self._context = context
        self._loaded = b""
        self._next_check_s = float("-inf")

    async def __call__(self, _request: object) -> None:
        """Load the bundle if it has changed."""
        if loop_time() < self._next_check_s:
            return
        self._next_check_s = loop_time() + CA_CHECK_INTERVAL_S
        with contextlib.suppress(OSError):  # The file may be missing or incomplete while it is replaced.
            self._reload()

    def _reload(self) -> None:
        bundle = self._path.read_bytes()
        if bundle != self._loaded:
            self._context.load_verify_locations(self._path)
            self._loaded = bundle


def create_ca_hooks(tls: Tls | None, context: ssl.SSLContext) -> list[CaReloader]:
    """Return the httpx request hooks that make ``context`` trust every CA that is added to the bundle."""
    if tls is None or tls.ca is None:
        return []
    return [CaReloader(tls.ca, context)]
