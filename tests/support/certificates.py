"""Certificate files for tests."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from durable_streams_cluster.config.schema import TlsFiles
from durable_streams_cluster.net.pki import CertKeyPair, create_ca, issue_certificate

YEAR = timedelta(days=365)
HOSTS = ("localhost", "127.0.0.1")


class CertificateAuthority:
    """A certificate authority that writes its certificates and keys to a directory."""

    def __init__(self, folder: Path, name: str = "ca") -> None:
        self.folder = folder
        self._ca_pair = create_ca(name, datetime.now(UTC), YEAR)
        self.ca = folder / f"{name}.crt"
        self.ca.write_bytes(self._ca_pair.certificate)

    def issue(self, name: str, lifetime: timedelta = YEAR) -> CertKeyPair:
        return issue_certificate(self._ca_pair, name, HOSTS, datetime.now(UTC), lifetime)

    def files(self, name: str, *, verify_peers: bool = False) -> TlsFiles:
        """Issue a certificate for ``name`` and return its files. With ``verify_peers``, include the CA."""
        self.write(name, self.issue(name))
        return TlsFiles(
            str(self.folder / f"{name}.crt"), str(self.folder / f"{name}.key"), str(self.ca) if verify_peers else None
        )

    def write(self, name: str, pair: CertKeyPair) -> None:
        (self.folder / f"{name}.crt").write_bytes(pair.certificate)
        (self.folder / f"{name}.key").write_bytes(pair.key)
