"""Reloading of the TLS files with which a gateway connects to the nodes."""

import logging
from collections.abc import Callable

from durable_streams_client.transport.tls import Tls
from durable_streams_cluster.common.threads import FILE_READ_TIMEOUT_S, MAX_READ_THREADS, BlockingRunner
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_common.text_files import read_pem

log = logging.getLogger(__name__)


class TargetTlsReloader:
    """The reloader of ``target-ca`` and of the gateway's client certificate.

    The certificate is the one that the gateway's listeners use, so it has passed their checks, and an invalid
    certificate file cannot delay the removal of a CA.

    Args:
        ca_path: The ``target-ca`` setting.
        certificates: The certificates of the gateway's listeners, if it has any.
        apply: Receives the contents of the CA bundle, the key and the certificate.
    """

    def __init__(
        self,
        ca_path: str,
        certificates: TlsReloader | None,
        apply: Callable[[bytes, bytes | None, bytes | None], None],
    ) -> None:
        self._ca_path = ca_path
        self._certificates = certificates
        self._apply = apply
        self._reads = BlockingRunner("reading the TLS files", FILE_READ_TIMEOUT_S, MAX_READ_THREADS)
        self._ca: bytes | None = None
        self._last_error = ""

    async def reload(self) -> None:
        """Apply the current files. Log a persistent error only once."""
        try:
            self._ca = await self._reads.read_files([self._ca_path], self._read_ca)
        except OSError as error:
            self._set_error(str(error))
            return
        self._set_error("")
        if self._certificates is None:
            self._apply(self._ca, None, None)
        else:
            pems = self._certificates.pems
            self._apply(self._ca, pems.key, pems.certificate)

    def _read_ca(self) -> bytes:
        ca = read_pem(self._ca_path)
        if ca != self._ca:
            Tls(self._ca_path).for_http()  # gRPC accepts any content, and then fails every connection.
        return ca

    def _set_error(self, error: str) -> None:
        if error and error != self._last_error:
            log.error("failed to reload target-ca; keeping the previous files", extra={"fields": {"error": error}})
        self._last_error = error
