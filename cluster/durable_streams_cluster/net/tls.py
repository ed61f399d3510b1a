"""The TLS files of a listener, checked at startup and reloaded when they change.

A connection keeps the context with which it started, so certificates can be rotated without a restart and without
failed requests.
"""

import logging
import ssl
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from functools import partial

from durable_streams_cluster.common.clock import Clock, SystemClock
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.threads import FILE_READ_TIMEOUT_S, MAX_READ_THREADS, BlockingRunner
from durable_streams_cluster.config.schema import TlsFiles
from durable_streams_cluster.net.certificates import Certificate
from durable_streams_cluster.net.tls_contexts import PemBundle, TlsContexts, check_self_handshake
from durable_streams_common.text_files import read_pem

log = logging.getLogger(__name__)


class Purpose(Enum):
    """The protocols that a certificate serves. They determine which checks it must pass."""

    HTTP = auto()
    HTTP_AND_GRPC = auto()
    PEERS = auto()


class TlsReloader:
    """The current TLS contexts of one kind of listener.

    Attributes:
        startup_date_error: The reason why the certificate's dates were invalid at startup, or an empty string.
        last_error: The error of the latest reload, or empty if the files' current contents are in use.
    """

    def __init__(self, files: TlsFiles, purpose: Purpose = Purpose.HTTP, clock: Clock | None = None) -> None:
        """Load the files. Invalid dates are accepted, so that a renewal or a corrected clock repairs the process.

        Raises:
            ConfigError: A file is unreadable or invalid, or the files cannot work for ``purpose``.
        """
        self._files = files
        self._purpose = purpose
        self._clock = clock or SystemClock()
        self._reads = BlockingRunner("reading the TLS files", FILE_READ_TIMEOUT_S, MAX_READ_THREADS)
        self.startup_date_error = ""
        self.last_error = ""
        try:
            pems = self._reads.run_at_startup(partial(_read, files))
            self._contexts = self._reads.run_at_startup(partial(self._load, pems))
            self._reads.run_at_startup(partial(self._check_purpose, self._contexts))
        except (OSError, ValueError) as error:
            raise ConfigError(f"{files.certificate}: {_describe_error(error)}") from None
        try:
            self._reads.run_at_startup(partial(self._check_dates, self._contexts))
        except (OSError, ValueError) as error:
            self.startup_date_error = f"{files.certificate}: {_describe_error(error)}"

    @property
    def pems(self) -> PemBundle:
        """The contents of the files that are in use."""
        return self._contexts.pems

    @property
    def certificate(self) -> Certificate:
        """The certificate that new connections present."""
        return self._contexts.certificate

    @property
    def server_context(self) -> ssl.SSLContext:
        """The context for the next accepted connection."""
        return self._contexts.server

    @property
    def client_context(self) -> ssl.SSLContext:
        """The context for the next connection to a peer."""
        return self._contexts.client

    async def reload(self) -> None:
        """Reload changed files for new connections.

        Files that fail a check are logged and ignored, unless the CA file has changed, because the removal of a CA must
        always take effect. If the certificate or the key cannot be loaded at all, only the CA file is reloaded.
        """
        try:
            await self._reload_all()
        except (OSError, ValueError) as error:
            self._set_error(_describe_error(error))
            with suppress(OSError, ValueError):  # The CA file itself is unreadable or invalid.
                await self._reload_ca()
        else:
            self._set_error("")

    async def _reload_all(self) -> None:
        files = self._files
        paths = (files.certificate, files.key, files.ca)
        pems = await self._reads.read_files(paths, partial(_read, files))
        if pems == self.pems:
            return
        contexts = await self._reads.read_files(paths, partial(self._load, pems))
        try:
            await self._reads.read_files(paths, partial(self._check_purpose, contexts))
            await self._reads.read_files(paths, partial(self._check_dates, contexts))
        except ValueError as error:
            if pems.ca == self.pems.ca:
                raise
            log.error(  # noqa: TRY400  # A traceback would not help the operator.
                "TLS files failed a check; loading them because the CA file has changed",
                extra={"fields": {"path": files.certificate, "error": str(error)}},
            )
        self._contexts = contexts
        log.info("reloaded TLS certificate", extra={"fields": {"path": files.certificate}})

    async def _reload_ca(self) -> None:
        path = self._files.ca
        if path is None:
            return
        ca = await self._reads.read_files([path], partial(read_pem, path))
        if ca != self.pems.ca:
            self._contexts = await self._reads.run(TlsContexts, replace(self.pems, ca=ca), files=None)
            log.info("reloaded CA file", extra={"fields": {"path": path}})

    def _load(self, pems: PemBundle) -> TlsContexts:
        contexts = TlsContexts(pems, self._files)
        if self._purpose is Purpose.HTTP_AND_GRPC:
            # Never pass such a key on. If gRPC cannot load it, gRPC also keeps its previous CA bundle.
            contexts.certificate.check_grpc_key_type(pems.key)
        return contexts

    def _check_purpose(self, contexts: TlsContexts) -> None:
        contexts.certificate.check_server_usage()
        if self._purpose is Purpose.PEERS:
            contexts.certificate.check_has_name()
            check_self_handshake(contexts.pems, self._files, checks_dates=False)

    def _check_dates(self, contexts: TlsContexts) -> None:
        contexts.certificate.check_dates(self._clock.wall_ms() / 1000)
        if self._purpose is Purpose.PEERS:
            check_self_handshake(contexts.pems, self._files, checks_dates=True)  # This covers the dates of the CAs.

    def _set_error(self, error: str) -> None:
        if error and error != self.last_error:
            log.error(
                "failed to reload TLS certificate; keeping the previous one",
                extra={"fields": {"path": self._files.certificate, "error": error}},
            )
        self.last_error = error


def _read(files: TlsFiles) -> PemBundle:
    ca = read_pem(files.ca) if files.ca is not None else None
    return PemBundle(read_pem(files.certificate), read_pem(files.key), ca)


def _describe_error(error: Exception) -> str:
    if isinstance(error, ssl.SSLError):
        return f"invalid certificate, or it does not match the private key ({error.reason or error})"
    return f"{error.filename}: {error.strerror}" if isinstance(error, OSError) and error.strerror else str(error)
