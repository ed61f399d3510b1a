"""TLS contexts built from PEM files and reloaded when the files change.

A connection keeps the context with which it started, so certificates can be rotated without a restart and without
failed requests.
"""

import logging
import ssl
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.threads import FILE_READ_TIMEOUT_S, MAX_READ_THREADS, BlockingRunner
from durable_streams_cluster.config.schema import TlsFiles
from durable_streams_cluster.net.pki import certificate_expiry_s

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PemBundle:
    """The contents of the PEM files."""

    certificate: bytes
    """The certificate, followed by any intermediate certificates."""
    key: bytes
    ca: bytes | None
    """The CA bundle that verifies the remote side, or None if client certificates are not required."""


class TlsReloader:
    """The current TLS contexts of one kind of listener."""

    def __init__(self, files: TlsFiles) -> None:
        """Load the files.

        Raises:
            ConfigError: A file is unreadable or invalid, or the certificate does not match the key.
        """
        self._files = files
        self._reads = BlockingRunner("reading the TLS files", FILE_READ_TIMEOUT_S, MAX_READ_THREADS)
        try:
            self.pems = self._reads.run_at_startup(partial(_read, files))
            build = partial(_build_contexts, files, self.pems)
            self.server_context, self._client_context = self._reads.run_at_startup(build)
        except (OSError, ValueError) as error:
            raise ConfigError(f"{files.certificate}: {_describe_error(error)}") from None
        self.last_error = ""
        """The error of the latest reload, or empty if the files' current contents are in use."""

    @property
    def expires_at_s(self) -> float:
        """The expiry time of the current certificate, in Unix seconds."""
        return certificate_expiry_s(self.pems.certificate)

    @property
    def client_context(self) -> ssl.SSLContext:
        """The context for connections to peers.

        It does not check host names: ``transport.handshake`` identifies a peer by its node name, at any address.
        """
        assert self._client_context is not None, "a client context requires a CA bundle"
        return self._client_context

    async def reload(self) -> None:
        """Reload changed files for new connections. Invalid files are logged and ignored."""
        paths = (self._files.certificate, self._files.key, self._files.ca)
        try:
            pems = await self._reads.read_files(paths, partial(_read, self._files))
            if pems != self.pems:
                build = partial(_build_contexts, self._files, pems)
                self.server_context, self._client_context = await self._reads.read_files(paths, build)
                self.pems = pems
                log.info("reloaded TLS certificate", extra={"fields": {"path": self._files.certificate}})
            self._set_error("")
        except (OSError, ValueError) as error:
            self._set_error(_describe_error(error))

    def _set_error(self, error: str) -> None:
        if error and error != self.last_error:
            log.error(
                "failed to reload TLS certificate; keeping the previous one",
                extra={"fields": {"path": self._files.certificate, "error": error}},
            )
        self.last_error = error


def _read(files: TlsFiles) -> PemBundle:
    ca = Path(files.ca).read_bytes() if files.ca is not None else None
    return PemBundle(Path(files.certificate).read_bytes(), Path(files.key).read_bytes(), ca)


def _build_contexts(files: TlsFiles, pems: PemBundle) -> tuple[ssl.SSLContext, ssl.SSLContext | None]:
    """Build the server context and, if there is a CA bundle, the client context for peer connections."""
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_context.set_alpn_protocols(["http/1.1"])
    _configure(server_context, files, pems)
    if pems.ca is None:
        return server_context, None
    client_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client_context.check_hostname = False
    _configure(client_context, files, pems)
    return server_context, client_context


def _configure(context: ssl.SSLContext, files: TlsFiles, pems: PemBundle) -> None:
    """Load the certificate, key and CA bundle into a context.

    Python loads certificates only from files, so they are read again here. If they were replaced since ``pems`` was
    read, the new certificate either matches its key or is rejected.
    """
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(files.certificate, files.key, password=lambda: "")
    if pems.ca is not None:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=pems.ca.decode("ascii"))


def _describe_error(error: Exception) -> str:
    if isinstance(error, ssl.SSLError):
        return f"invalid certificate, or it does not match the private key ({error.reason or error})"
    return f"{error.filename}: {error.strerror}" if isinstance(error, OSError) and error.strerror else str(error)
