"""Reloading of the TLS files in HTTP clients, so that the CA and the client certificate can change while they run."""

import asyncio
import contextlib
import ssl
from typing import Any, NamedTuple

import httpx

from durable_streams_client.transport.tls import Tls

RELOAD_TIMEOUT_S = 1.0
"""How long a new connection waits for the files before it uses the previous ones."""


class _LoadedFiles(NamedTuple):
    """The contents of the files, and a context that was created after they were read."""

    contents: tuple[bytes | None, ...]
    context: ssl.SSLContext


class TlsReloader:
    """An httpx request hook that reloads changed TLS files before each new connection.

    A certificate is always loaded into a new context. On a context that is in use, ``load_cert_chain`` would race with
    the event loop's handshakes, and a failed call would leave the context without a certificate.

    Attributes:
        context: The context to pass to httpx as ``verify``.
    """

    def __init__(self, tls: Tls) -> None:
        """Load the files. Raises OSError if one is unreadable or invalid."""
        self._tls = tls
        contents = tls.read()
        self.context = tls.for_http()
        self._loaded = _LoadedFiles(contents, self.context)
        """Replaced as a whole, because several threads may reload at the same time."""

    async def __call__(self, request: httpx.Request) -> None:
        """Make the request reload the files if it opens a connection."""
        if request.url.scheme != "https" or self._tls == Tls():
            return
        previous_trace = request.extensions.get("trace")

        async def trace(event: str, info: dict[str, Any]) -> None:
            if event.endswith(".connect_tcp.started"):
                await self._reload()
            if previous_trace is not None:
                await previous_trace(event, info)

        request.extensions["trace"] = trace

    async def _reload(self) -> None:
        # A file may be missing or incomplete while it is replaced. RuntimeError means that no thread can start, as in
        # an ``atexit`` handler. In each case, the next connection repeats the attempt.
        with contextlib.suppress(OSError, TimeoutError, RuntimeError):
            async with asyncio.timeout(RELOAD_TIMEOUT_S):
                await asyncio.to_thread(self._load_changed_files)
        current = self._loaded.context
        if current is not self.context:
            # httpx cannot replace the context of a client, so redirect the method that starts each TLS session.
            self.context.wrap_bio = current.wrap_bio  # type: ignore[method-assign]

    def _load_changed_files(self) -> None:
        try:
            contents = self._tls.read()
            if contents != self._loaded.contents:
                self._loaded = _LoadedFiles(contents, self._create_context())
        except OSError:
            # Trust an added CA even if the certificate or the key is invalid. OpenSSL locks the store of CAs.
            if self._tls.ca is not None:
                self._loaded.context.load_verify_locations(self._tls.ca)

    def _create_context(self) -> ssl.SSLContext:
        context = Tls(self._tls.ca).for_http()
        context.set_alpn_protocols(["http/1.1"])  # httpx sets this only on the context that it was given.
        if self._tls.certificate is not None:
            # Without a password, OpenSSL would prompt on the terminal if the key is encrypted.
            context.load_cert_chain(self._tls.certificate, self._tls.key, password="")
        return context
