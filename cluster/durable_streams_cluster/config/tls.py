"""The ``tls.*`` settings, which name the PEM files of the client listeners and of the peer listener."""

from dataclasses import dataclass

from durable_streams_cluster.config.schema import LISTEN, TlsFiles, list_settings
from durable_streams_cluster.config.sources import Values
from durable_streams_cluster.config.value_types import FILE


@dataclass(frozen=True, slots=True)
class TlsSettings:
    """The TLS files of the client and ops listeners."""

    certificate: str | None = LISTEN.setting(
        "tls.cert", FILE, "", "server certificate chain (PEM) for client listeners"
    )
    key: str | None = LISTEN.setting("tls.key", FILE, "", "private key of tls.cert")
    ca: str | None = LISTEN.setting("tls.client-ca", FILE, "", "CA for client certificates; enables mutual TLS")

    def to_files(self, values: Values) -> TlsFiles | None:
        """Return the files, or None if none of them is set. Raises ConfigError."""
        if not (self.certificate or self.key or self.ca):
            return None
        if not (self.certificate and self.key):
            certificate, key, _ = list_settings(type(self))
            values.reject(
                key if self.certificate else certificate, f"is required: TLS needs both {certificate} and {key}"
            )
        return TlsFiles(self.certificate, self.key, self.ca)


@dataclass(frozen=True, slots=True)
class PeerTlsSettings(TlsSettings):
    """The TLS files for connections between nodes."""

    certificate: str | None = LISTEN.setting(
        "tls.peer-cert", FILE, "", "certificate chain for peers; all nodes need a name in common"
    )
    key: str | None = LISTEN.setting("tls.peer-key", FILE, "", "private key of tls.peer-cert")
    ca: str | None = LISTEN.setting("tls.peer-ca", FILE, "", "CA that verifies the certificates of peers")
