"""How a client makes sure whom it speaks to, and shows who it is."""

import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import grpc


@dataclass(frozen=True, slots=True)
class Tls:
    """PEM files. ``Tls()`` believes what this machine does, and shows nothing."""

    ca: str | None = None
    """Who vouches for the servers; None: those whom this machine trusts."""
    certificate: str | None = None
    """Of this client, for servers that ask for one; with ``key``."""
    key: str | None = None

    def __post_init__(self) -> None:
        if (self.certificate is None) is not (self.key is None):
            raise ValueError("certificate and key belong together")

    def read(self) -> tuple[bytes | None, bytes | None, bytes | None]:
        """What ``ca``, ``key`` and ``certificate`` hold now. Raises OSError: a file cannot be read."""
        ca = self.ca or ssl.get_default_verify_paths().cafile
        found = [None if path is None else Path(path).read_bytes() for path in (ca, self.key, self.certificate)]
        return found[0], found[1], found[2]

    def for_grpc(self) -> "grpc.ChannelCredentials":
        """Raises OSError: a file cannot be read."""
        import grpc  # who speaks HTTP needs none of it

        return grpc.ssl_channel_credentials(*self.read())

    def for_http(self) -> ssl.SSLContext:
        """Raises OSError: a file cannot be read, or is none of its kind."""
        context = ssl.create_default_context(cafile=self.ca)
        if self.certificate is not None:
            context.load_cert_chain(self.certificate, self.key)
        return context
