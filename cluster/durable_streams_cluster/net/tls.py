"""What a listener shows of itself, and whom it believes: PEM files, read again when they change.

A connection gets what is there when it begins, and keeps it. So certificates are replaced without a restart, and
without a request that fails.
"""

import asyncio
import logging
import ssl
from dataclasses import dataclass
from pathlib import Path

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.config.schema import TlsFiles
from durable_streams_cluster.net.pki import ends_s

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Pems:
    """What the files hold."""

    certificate: bytes
    """With those that vouch for it, if others do not know them."""
    key: bytes
    ca: bytes | None
    """Who vouches for the other end; None: nobody has to."""


class Certificates:
    """Of one kind of listener."""

    def __init__(self, files: TlsFiles) -> None:
        """Read them. Raises ConfigError: one cannot be read, or they do not belong together."""
        self._files = files
        try:
            self.pems = _read(files)
            self.incoming, self._outgoing = _contexts(files, self.pems)
        except (OSError, ValueError) as error:
            raise ConfigError(f"{files.certificate}: {_words(error)}") from None
        self.problem = ""
        """Why what is in the files now does not count; empty: it does."""

    @property
    def ends_s(self) -> float:
        """When what is shown now ends, in Unix seconds."""
        return ends_s(self.pems.certificate)

    @property
    def outgoing(self) -> ssl.SSLContext:
        """To a peer. Who listens is found out by its name in the cluster, at any address (``transport.handshake``)."""
        assert self._outgoing is not None, "nobody vouches for the other end"
        return self._outgoing

    async def look(self) -> None:
        """Use what changed, for new connections. What is wrong changes nothing, and is said."""
        try:
            pems = await asyncio.to_thread(_read, self._files)
            if pems != self.pems:
                self.incoming, self._outgoing = _contexts(self._files, pems)
                self.pems = pems
                log.info("%s has changed, and is shown from now on", self._files.certificate)
            self._say("")
        except (OSError, ValueError) as error:
            self._say(_words(error))

    def _say(self, problem: str) -> None:
        if problem and problem != self.problem:
            log.error("%s: %s; what was there before goes on to be shown", self._files.certificate, problem)
        self.problem = problem


def _read(files: TlsFiles) -> Pems:
    ca = Path(files.ca).read_bytes() if files.ca is not None else None
    return Pems(Path(files.certificate).read_bytes(), Path(files.key).read_bytes(), ca)


def _contexts(files: TlsFiles, pems: Pems) -> tuple[ssl.SSLContext, ssl.SSLContext | None]:
    """Of those who connect to this process, and for connecting to others of its kind."""
    incoming = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    incoming.set_alpn_protocols(["http/1.1"])
    _fill(incoming, files, pems)
    if pems.ca is None:
        return incoming, None
    outgoing = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    outgoing.check_hostname = False
    _fill(outgoing, files, pems)
    return incoming, outgoing


def _fill(context: ssl.SSLContext, files: TlsFiles, pems: Pems) -> None:
    """Python loads a certificate from a file only. One that is replaced meanwhile fits its key, or is refused here."""
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(files.certificate, files.key, password=lambda: "")
    if pems.ca is not None:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=pems.ca.decode("ascii"))


def _words(error: Exception) -> str:
    if isinstance(error, ssl.SSLError):
        return f"it does not fit its key, or is no certificate ({error.reason or error})"
    return f"{error.filename}: {error.strerror}" if isinstance(error, OSError) and error.strerror else str(error)
