"""The TLS and auth files of a process, loaded at startup and reloaded when they change."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace

from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.auth.reloader import AuthFileReloader
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.limits import Limits, UnauthenticatedLimits
from durable_streams_cluster.config.schema import TlsFiles
from durable_streams_cluster.net.tls import Purpose, TlsReloader
from durable_streams_cluster.telemetry.metrics import Metric, Metrics, gauge
from durable_streams_cluster.telemetry.supervisor import Supervisor

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 1.0
"""Interval between checks for changed files.

Together with ``revocation.GRACE_PERIOD_S``, it makes a change take effect within five seconds.
"""

Reloader = Callable[[], Awaitable[object]]


class Security:
    """The authenticator and the certificates of a node or gateway.

    This is the only place that decides whether authentication is enabled: it is if an auth file is configured. Every
    entry point receives :attr:`authenticator` as a required constructor argument.
    """

    def __init__(
        self,
        auth_file: str | None,
        tls: TlsFiles | None,
        peer_tls: TlsFiles | None = None,
        *,
        clock: Clock,
        supervisor: Supervisor,
        serves_grpc: bool = True,
    ) -> None:
        """Load the files. Raises ConfigError if one is invalid. A gRPC listener supports fewer types of keys."""
        self._auth = AuthFileReloader(auth_file, clock, supervisor) if auth_file is not None else None
        if self._auth is not None:
            # A node serves Admin RPCs before it has joined a cluster, from which it could read the list.
            self._auth.authenticator.revocation_list.mark_outdated()
        purpose = Purpose.HTTP_AND_GRPC if serves_grpc else Purpose.HTTP
        self.client_certificates = TlsReloader(tls, purpose, clock) if tls is not None else None
        """Certificates of the HTTP and gRPC listeners. None disables TLS."""
        self.ops_certificates = TlsReloader(replace(tls, ca=None), purpose, clock) if tls is not None else None
        """The same certificates for the ops listener, without client verification.

        Health probes do not present a client certificate.
        """
        self.peer_certificates = TlsReloader(peer_tls, Purpose.PEERS, clock) if peer_tls is not None else None

    @property
    def authenticator(self) -> Authenticator | None:
        """The authenticator, or None if authentication is disabled."""
        return self._auth.authenticator if self._auth is not None else None

    @property
    def signing_key(self) -> str | None:
        """The current key for signing tokens, or None if the auth file has none."""
        return self._auth.policy.signing_key if self._auth is not None else None

    @property
    def date_errors(self) -> list[str]:
        """The errors of the certificates that had expired or were not yet valid at startup."""
        reloaders = (self.client_certificates, self.peer_certificates)
        errors = {reloader.startup_date_error for reloader in reloaders if reloader is not None}
        return sorted(errors - {""})

    def log_date_errors(self) -> None:
        """Log ``date_errors``. They do not prevent a start, because a renewal or a corrected clock repairs them."""
        for error in self.date_errors:
            log.error("TLS certificate is not valid at this time; starting anyway", extra={"fields": {"error": error}})

    def unauthenticated_limits(self, limits: Limits) -> UnauthenticatedLimits | None:
        """Return the HTTP listener's budget for clients without credentials, or None if authentication is disabled."""
        return UnauthenticatedLimits.for_http(limits) if self._auth is not None else None

    def register_metrics(self, metrics: Metrics) -> None:
        """Export the usage and the limits of principals, and the expiry times of certificates."""
        metrics.register(self._collect_metrics)
        if self.authenticator is not None:
            self.authenticator.register_limits(metrics.limit_registry)

    def _collect_metrics(self) -> Iterator[Metric]:
        if self.authenticator is not None:
            yield from self.authenticator.collect_metrics()
        certificates = {"clients": self.client_certificates, "peers": self.peer_certificates}
        expiry = {
            name: reloader.certificate.expires_at.timestamp()
            for name, reloader in certificates.items()
            if reloader is not None
        }
        yield gauge("certificate_expiry_timestamp_seconds", "Certificate expiry (Unix time).", expiry, "listener")

    async def watch(
        self,
        supervisor: Supervisor,
        sleep: Callable[[float], Awaitable[object]] = asyncio.sleep,
        *,
        reloaders: Sequence[Reloader] = (),
    ) -> None:
        """Reload changed files, and call ``reloaders``, once per second until cancelled.

        Each has its own task, so that a file that hangs does not delay the others.
        """

        async def poll(reload: Reloader) -> None:
            while True:
                await sleep(POLL_INTERVAL_S)
                with supervisor.report_errors("file-reload"):
                    await reload()

        files = (self._auth, self.client_certificates, self.ops_certificates, self.peer_certificates)
        file_reloaders = [file.reload for file in files if file is not None]
        await asyncio.gather(*map(poll, [*file_reloaders, *reloaders]))
