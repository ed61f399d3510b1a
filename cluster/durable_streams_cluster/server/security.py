"""The TLS and auth files of a process, loaded at startup and reloaded when they change."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace

from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.auth.reloader import AuthFileReloader
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.limits import Limits, UnauthenticatedLimits
from durable_streams_cluster.config.schema import TlsFiles
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.telemetry.metrics import Metric, Metrics, gauge
from durable_streams_cluster.telemetry.supervisor import Supervisor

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
    ) -> None:
        """Load the files. Raises ConfigError if one is invalid."""
        self._auth = AuthFileReloader(auth_file, clock, supervisor) if auth_file is not None else None
        if self._auth is not None:
            # A node serves Admin RPCs before it has joined a cluster, from which it could read the list.
            self._auth.authenticator.revocation_list.mark_outdated()
        self.client_certificates = TlsReloader(tls) if tls is not None else None
        """Certificates of the HTTP and gRPC listeners. None disables TLS."""
        self.ops_certificates = TlsReloader(replace(tls, ca=None)) if tls is not None else None
        """The same certificates for the ops listener, without client verification.

        Health probes do not present a client certificate.
        """
        self.peer_certificates = TlsReloader(peer_tls) if peer_tls is not None else None

    @property
    def authenticator(self) -> Authenticator | None:
        """The authenticator, or None if authentication is disabled."""
        return self._auth.authenticator if self._auth is not None else None

    @property
    def signing_key(self) -> str | None:
        """The current key for signing tokens, or None if the auth file has none."""
        return self._auth.policy.signing_key if self._auth is not None else None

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
        expiry = {name: certs.expires_at_s for name, certs in certificates.items() if certs is not None}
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
