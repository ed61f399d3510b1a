"""Client TLS settings."""

import ssl
from dataclasses import dataclass
from typing import TYPE_CHECKING

from durable_streams_common.home import expand_home
from durable_streams_common.text_files import read_pem

if TYPE_CHECKING:
    import grpc


@dataclass(frozen=True, slots=True)
class Tls:
    """Paths of the PEM files for TLS. ``Tls()`` trusts the system's CAs and presents no client certificate."""

    ca: str | None = None
    """The CA bundle that verifies servers, or None for the system's CAs. An intermediate CA works without its root.

    A running client trusts a CA that you add to the file. It may trust a removed CA until it restarts.
    """
    certificate: str | None = None
    """The client certificate, for mutual TLS. Requires ``key``.

    A running client reloads a renewed certificate and its key. It keeps the previous pair until the new files match.
    """
    key: str | None = None
    """The private key of the client certificate."""

    def __post_init__(self) -> None:
        if (self.certificate is None) is not (self.key is None):
            raise ValueError("certificate and key must be set together")
        for name in ("ca", "certificate", "key"):
            if path := getattr(self, name):
                object.__setattr__(self, name, expand_home(path))

    def read(self) -> tuple[bytes | None, bytes | None, bytes | None]:
        """Read the PEM files.

        Returns:
            The contents of the CA bundle, the key and the certificate. Each is None if there is no such file to read.

        Raises:
            OSError: A file cannot be read.
        """
        ca = self.ca or ssl.get_default_verify_paths().cafile
        contents = [None if path is None else read_pem(path) for path in (ca, self.key, self.certificate)]
        return contents[0], contents[1], contents[2]

    def for_grpc(self) -> "grpc.ChannelCredentials":  # noqa: UP037 (introspection)
        """Load the files as gRPC credentials.

        Returns:
            The credentials for a secure channel.

        Raises:
            OSError: A file cannot be read.
        """
        import grpc  # HTTP clients do not need it, and it is slow to import.

        return grpc.ssl_channel_credentials(*self.read())

    def for_http(self) -> ssl.SSLContext:
        """Load the files as an SSL context.

        Returns:
            A context that verifies the server's certificate and host name.

        Raises:
            OSError: A file is unreadable or invalid, or the key does not match the certificate.
        """
        self.read()  # Unlike the errors of ``ssl``, the errors of this call name the file.
        try:
            context = ssl.create_default_context(cafile=self.ca)
            if self.certificate is not None:
                context.load_cert_chain(self.certificate, self.key)
        except ssl.SSLError as error:
            files = ", ".join(path for path in (self.ca, self.certificate, self.key) if path is not None)
            raise ssl.SSLError(error.errno, f"invalid TLS files ({files}): {error}") from error
        if self.ca:
            # Accept the same CAs as gRPC on every Python version: an intermediate CA without its root, and a CA without
            # the key usage extension, as ``openssl req`` creates it.
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return context
