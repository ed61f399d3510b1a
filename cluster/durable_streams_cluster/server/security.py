"""What a process shows of itself and asks of others: files that are read at the start, and again when they change."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace

from durable_streams_cluster.auth.authenticator import Guard
from durable_streams_cluster.auth.reloader import AuthFile
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.config.schema import TlsFiles
from durable_streams_cluster.net.tls import Certificates
from durable_streams_cluster.telemetry.metrics import Metric, gauge

LOOK_S = 1.0
"""What changes holds within five seconds, with ``access.guard.SPREAD_S``."""

log = logging.getLogger(__name__)

Look = Callable[[], Awaitable[object]]


class Security:
    """Of a node, or of a gateway."""

    def __init__(
        self, auth_file: str | None, tls: TlsFiles | None, peer_tls: TlsFiles | None = None, *, clock: Clock
    ) -> None:
        """Read the files. Raises ConfigError: one cannot be used."""
        self._auth = AuthFile(auth_file, clock) if auth_file is not None else None
        self.clients = Certificates(tls) if tls is not None else None
        """Of listeners for clients; None: they are not encrypted."""
        self.operators = Certificates(replace(tls, ca=None)) if tls is not None else None
        """The same for probes, which have no certificate."""
        self.peers = Certificates(peer_tls) if peer_tls is not None else None
        self.more: list[Look] = []
        """What else may change."""

    @property
    def guard(self) -> Guard | None:
        """Knows who asks; None: nobody is asked."""
        return self._auth.guard if self._auth is not None else None

    @property
    def signing_key(self) -> str | None:
        """With which tokens are made now, if the auth-file has one."""
        return self._auth.policy.signing_key if self._auth is not None else None

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield per-principal usage and certificate expiry times."""
        if self.guard is not None:
            yield from self.guard.collect_metrics()
        certificates = {"clients": self.clients, "peers": self.peers}
        expiry = {name: each.ends_s for name, each in certificates.items() if each is not None}
        yield gauge("certificate_ends_seconds", "Expiry time of the certificate, in Unix seconds.", expiry, "of")

    async def watch(self, pause: Callable[[float], Awaitable[object]] = asyncio.sleep) -> None:
        """Take over what changes, until cancelled; ``pause`` waits between two looks, in seconds."""
        while True:
            await pause(LOOK_S)
            files = (self._auth, self.clients, self.operators, self.peers)
            for look in (*(each.look for each in files if each is not None), *self.more):
                try:
                    await look()
                except Exception:  # This goes on for as long as the process.
                    log.exception("a file could not be looked at")
