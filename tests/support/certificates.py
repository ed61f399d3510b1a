"""Certificate files for tests."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from durable_streams_cluster.config.schema import TlsFiles
from durable_streams_cluster.net.pki import Papers, authority, vouched

YEAR = timedelta(days=365)
HOSTS = ("localhost", "127.0.0.1")


class Office:
    """A certificate authority that writes its certificates and keys to a directory."""

    def __init__(self, folder: Path, name: str = "ca") -> None:
        self.folder = folder
        self._papers = authority(name, datetime.now(UTC), YEAR)
        self.ca = folder / f"{name}.crt"
        self.ca.write_bytes(self._papers.certificate)

    def papers(self, name: str, lasts: timedelta = YEAR) -> Papers:
        return vouched(self._papers, name, HOSTS, datetime.now(UTC), lasts)

    def files(self, name: str, *, asks: bool = False) -> TlsFiles:
        """Issue a certificate for ``name`` and return its files. With ``asks``, include the CA to verify peers."""
        self.write(name, self.papers(name))
        return TlsFiles(
            str(self.folder / f"{name}.crt"), str(self.folder / f"{name}.key"), str(self.ca) if asks else None
        )

    def write(self, name: str, papers: Papers) -> None:
        (self.folder / f"{name}.crt").write_bytes(papers.certificate)
        (self.folder / f"{name}.key").write_bytes(papers.key)
