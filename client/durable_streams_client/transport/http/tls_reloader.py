"""Reloading of the TLS files in HTTP clients, so that the CA and the client certificate can change while they run."""

import contextlib
import ssl
from typing import Any

from durable_streams_client.transport.tls import Tls


class TlsReloader:
    """The source of SSL contexts for new connections, which reloads changed TLS files. Also an httpx request hook.

    A certificate is always loaded into a new context, because a failed ``load_cert_chain`` would leave the current one
    without a certificate. The files are small, and are read on the event loop: the application may keep every thread
    of the loop's executor busy.

    Attributes:
        context: The context to pass to httpx as ``verify``.
    """

    def __init__(self, tls: Tls) -> None:
        """Load the files. Raises OSError if one is unreadable or invalid."""
        self._tls = tls
        self._contents = tls.read()
        self.context = tls.for_http()
        self.context.set_alpn_protocols(["http/1.1"])
        self._current = self.context

    def load_context(self) -> ssl.SSLContext:
        """Return the context for a new connection."""
        if self._tls != Tls():
            self._reload()
        return self._current

    async def __call__(self, request: Any) -> None:
        """Make an httpx request reload the files if it opens a connection."""
        if request.url.scheme != "https":
            return
        previous_trace = request.extensions.get("trace")

        async def trace(event: str, info: dict[str, Any]) -> None:
            if event.endswith(".connect_tcp.started"):
                self.load_context()
            if previous_trace is not None:
                await previous_trace(event, info)

        request.extensions["trace"] = trace

    def _reload(self) -> None:
        try:
            self._load_changed_files()
        except OSError:
            # A file may be missing or incomplete while it is replaced, so the next connection repeats the attempt.
            # Trust an added CA even if the certificate or the key is invalid.
            if self._tls.ca is not None:
                with contextlib.suppress(OSError):
                    self._current.load_verify_locations(self._tls.ca)

    def _load_changed_files(self) -> None:
        contents = self._tls.read()
        if contents == self._contents:
            return
        self._current = self._create_context()
        self._contents = contents
        # httpx cannot replace the context of a client, so redirect the method that starts each TLS session.
        self.context.wrap_bio = self._current.wrap_bio  # type: ignore[method-assign]

    def _create_context(self) -> ssl.SSLContext:
        context = Tls(self._tls.ca).for_http()
        context.set_alpn_protocols(["http/1.1"])
        if self._tls.certificate is not None:
            # Without a password, OpenSSL would prompt on the terminal if the key is encrypted.
            context.load_cert_chain(self._tls.certificate, self._tls.key, password="")
        return context
