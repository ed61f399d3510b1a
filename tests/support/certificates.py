"""Certificate files for tests."""

import ipaddress
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPrivateKeyTypes as PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from durable_streams_cluster.config.schema import TlsFiles
from durable_streams_cluster.net.pki import BACKDATE, CertKeyPair

YEAR = timedelta(days=365)
LOCAL_NAMES = (x509.DNSName("localhost"), x509.IPAddress(ipaddress.ip_address("127.0.0.1")))
SERVER_AUTH = ExtendedKeyUsageOID.SERVER_AUTH
CLIENT_AUTH = ExtendedKeyUsageOID.CLIENT_AUTH
_CA_USAGE = x509.KeyUsage(
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=True,
    encipher_only=False,
    decipher_only=False,
)


class CertificateAuthority:
    """A certificate authority that writes its certificates and keys to a directory.

    With a ``parent``, it is an intermediate CA, and appends its own certificate to those that it issues.
    """

    def __init__(
        self,
        folder: Path,
        name: str = "ca",
        *,
        parent: CertificateAuthority | None = None,
        lifetime: timedelta = YEAR,
    ) -> None:
        self.folder = folder
        self._name = name
        self._key = ec.generate_private_key(ec.SECP256R1())
        extensions = [x509.BasicConstraints(ca=True, path_length=None), _CA_USAGE]
        certificate = (parent or self)._sign(name, self._key, extensions, -BACKDATE, lifetime)
        self._chain: bytes = b"" if parent is None else certificate + parent._chain
        self.ca = folder / f"{name}.crt"
        self.ca.write_bytes(certificate)

    def issue(
        self,
        name: str,
        lifetime: timedelta = YEAR,
        *,
        starts_in: timedelta = -BACKDATE,
        alt_names: Sequence[x509.GeneralName] = (),
        usages: Sequence[x509.ObjectIdentifier] = (SERVER_AUTH, CLIENT_AUTH),
        key: PrivateKey | None = None,
        extra_extensions: Sequence[x509.ExtensionType] = (),
    ) -> CertKeyPair:
        """Issue a certificate with the common name ``name``, for ``LOCAL_NAMES`` and ``alt_names``."""
        key = key or ec.generate_private_key(ec.SECP256R1())
        extensions = [x509.SubjectAlternativeName([*LOCAL_NAMES, *alt_names]), *extra_extensions]
        if usages:
            extensions.append(x509.ExtendedKeyUsage(usages))
        certificate = self._sign(name, key, extensions, starts_in, lifetime)
        key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        return CertKeyPair(certificate + self._chain, key_pem)

    def files(self, name: str, *, verify_peers: bool = False, pair: CertKeyPair | None = None) -> TlsFiles:
        """Write ``pair`` or a new certificate for ``name``, and return its files. ``verify_peers`` adds the CA."""
        self.write(name, pair or self.issue(name))
        return TlsFiles(
            str(self.folder / f"{name}.crt"), str(self.folder / f"{name}.key"), str(self.ca) if verify_peers else None
        )

    def write(self, name: str, pair: CertKeyPair) -> None:
        (self.folder / f"{name}.crt").write_bytes(pair.certificate)
        (self.folder / f"{name}.key").write_bytes(pair.key)

    def _sign(
        self, name: str, key: PrivateKey, extensions: Sequence[x509.ExtensionType], start: timedelta, end: timedelta
    ) -> bytes:
        now = datetime.now(UTC)
        builder = x509.CertificateBuilder(
            issuer_name=x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, self._name)]),
            subject_name=x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]),
            public_key=key.public_key(),
            serial_number=x509.random_serial_number(),
        )
        builder = builder.not_valid_before(now + start).not_valid_after(now + end)
        key_identifiers = [
            x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()),
        ]
        for extension in [*extensions, *key_identifiers]:
            builder = builder.add_extension(extension, critical=isinstance(extension, x509.BasicConstraints))
        return builder.sign(self._key, SHA256()).public_bytes(Encoding.PEM)
