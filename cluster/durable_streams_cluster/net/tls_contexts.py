"""The TLS contexts of a set of PEM files, and a handshake in memory that tests them."""

import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import NoReturn

from durable_streams_cluster.config.schema import TlsFiles
from durable_streams_cluster.net.certificates import Certificate

_VERIFY_NO_CHECK_TIME = 0x200000
"""OpenSSL's ``X509_V_FLAG_NO_CHECK_TIME``, for which Python has no constant."""
_MAX_ROUND_TRIPS = 4
"""More round trips than a handshake of TLS 1.2 or 1.3 needs."""

_DATES_ADVICE = "renew the certificate or its CA, or correct this machine's clock"
_CHAIN_ADVICE = "add the certificate's CA to tls.peer-ca, and append any intermediate certificates to tls.peer-cert"
_USAGE_ADVICE = "issue a certificate whose extended key usage has both serverAuth and clientAuth"
_ADVICE_BY_VERIFY_CODE = {
    9: _DATES_ADVICE,  # X509_V_ERR_CERT_NOT_YET_VALID
    10: _DATES_ADVICE,  # X509_V_ERR_CERT_HAS_EXPIRED
    26: _USAGE_ADVICE,  # X509_V_ERR_INVALID_PURPOSE
}


@dataclass(frozen=True, slots=True)
class PemBundle:
    """The contents of the PEM files."""

    certificate: bytes
    """The certificate, followed by any intermediate certificates."""
    key: bytes
    ca: bytes | None
    """The CA bundle that verifies the remote side, or None if client certificates are not required."""


class TlsContexts:
    """The contexts for both ends of a connection, and the certificate that they present.

    The client context is for connections to peers. It does not check host names, because a peer may be at any address.
    ``transport.connection`` compares the names of both certificates instead.
    """

    def __init__(self, pems: PemBundle, files: TlsFiles | None) -> None:
        """Build the contexts.

        Python loads certificates only from paths, so ``files`` are read again. If they were replaced since ``pems`` was
        read, the new certificate either matches its key or is rejected. Pass None if they no longer hold ``pems``.

        Raises:
            OSError, ValueError: A file is unreadable or invalid, or the certificate does not match the key.
        """
        self.pems = pems
        self.server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.server.set_alpn_protocols(["http/1.1"])
        _configure(self.server, pems, files)
        self.client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.client.check_hostname = False
        _configure(self.client, pems, files)
        self.certificate = Certificate.from_pem(pems.certificate)


def check_self_handshake(pems: PemBundle, files: TlsFiles, *, checks_dates: bool) -> None:
    """Raise ValueError if two nodes with these files could not complete a TLS handshake."""
    scratch = TlsContexts(pems, files)
    if not checks_dates:
        scratch.client.verify_flags |= _VERIFY_NO_CHECK_TIME
        scratch.server.verify_flags |= _VERIFY_NO_CHECK_TIME
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    client = scratch.client.wrap_bio(to_client, to_server)
    server = scratch.server.wrap_bio(to_server, to_client, server_side=True)
    try:
        for _ in range(_MAX_ROUND_TRIPS):
            for end in (client, server):
                with suppress(ssl.SSLWantReadError):
                    end.do_handshake()
    except ssl.SSLCertVerificationError as error:
        advice = _ADVICE_BY_VERIFY_CODE.get(error.verify_code, _CHAIN_ADVICE)
        raise ValueError(f"peers would reject the certificate: {error.verify_message}. Next step: {advice}") from None
    except ssl.SSLError as error:
        raise ValueError(f"the certificate fails a TLS handshake with itself: {error.reason or error}") from None


def _configure(context: ssl.SSLContext, pems: PemBundle, files: TlsFiles | None) -> None:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if files is not None:
        context.load_cert_chain(files.certificate, files.key, password=_refuse_encrypted_key)
    else:
        with _open_pipe(pems.certificate) as certificate, _open_pipe(pems.key) as key:
            context.load_cert_chain(certificate, key, password=_refuse_encrypted_key)
    if pems.ca is not None:
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # Trust an intermediate CA without its root.
        try:
            # Python accepts only ASCII here, but comments may contain other characters.
            context.load_verify_locations(cadata=pems.ca.decode("ascii", "backslashreplace"))
        except (ssl.SSLError, ValueError) as error:
            raise ValueError(f"the CA file is empty or has an invalid certificate ({error})") from None


def _refuse_encrypted_key() -> NoReturn:
    raise ValueError("the private key is encrypted. Next step: decrypt it with openssl pkey -in KEY -out NEW_KEY")


@contextmanager
def _open_pipe(content: bytes) -> Iterator[str]:
    """Yield a path from which ``content`` can be read once. A temporary file would put a copy of the key on a disk."""
    read_fd, write_fd = os.pipe()
    try:
        with open(write_fd, "wb") as writer:
            os.set_blocking(write_fd, False)  # Raise an error instead of hanging if the content exceeds the buffer.
            writer.write(content)
        yield f"/dev/fd/{read_fd}"
    finally:
        os.close(read_fd)
