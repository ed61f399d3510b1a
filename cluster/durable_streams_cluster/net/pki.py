"""A private certificate authority (CA) for clusters that have none. The current time is always an argument.

All certificates carry key identifiers, and the CA certificate also declares its key usage (RFC 5280 4.2.1.1 to
4.2.1.3). Python's default TLS context rejects certificates without these extensions.
"""

import ipaddress
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

BACKDATE = timedelta(hours=1)
"""New certificates are backdated by this much, to tolerate clock skew."""


class CertKeyPair(NamedTuple):
    """A PEM-encoded certificate and its private key."""

    certificate: bytes
    key: bytes


def create_ca(name: str, now: datetime, validity: timedelta) -> CertKeyPair:
    """Create a self-signed CA certificate and its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _common_name(name)
    builder = _builder(subject, subject, key, now, validity)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    usage = x509.KeyUsage(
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
    return _sign(builder.add_extension(usage, critical=True), key, key)


def issue_certificate(
    ca: CertKeyPair, name: str, hosts: Sequence[str], now: datetime, validity: timedelta
) -> CertKeyPair:
    """Issue a certificate for these host names and IP addresses, valid for server and client authentication."""
    issuer = x509.load_pem_x509_certificate(ca.certificate)
    key = ec.generate_private_key(ec.SECP256R1())
    builder = _builder(_common_name(name), issuer.subject, key, now, validity)
    uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
    if hosts:
        builder = builder.add_extension(
            x509.SubjectAlternativeName([_general_name(host) for host in hosts]), critical=False
        )
    return _sign(builder, key, load_key(ca.key))


def subject_alt_names(certificate: bytes) -> list[str]:
    """Return the certificate's subject alternative names, or raise ValueError if the PEM is invalid."""
    values = [extension.value for extension in x509.load_pem_x509_certificate(certificate).extensions]
    return [str(name.value) for value in values if isinstance(value, x509.SubjectAlternativeName) for name in value]


def split_bundle(bundle: bytes) -> list[bytes]:
    """Return each certificate of a bundle, or raise ValueError if the PEM is invalid."""
    return [certificate.public_bytes(Encoding.PEM) for certificate in x509.load_pem_x509_certificates(bundle)]


def has_matching_key(ca: CertKeyPair) -> bool:
    """Return whether the key belongs to the certificate, or raise ValueError if either is invalid."""
    return x509.load_pem_x509_certificate(ca.certificate).public_key() == load_key(ca.key).public_key()


def is_issued_by(certificate: bytes, ca_certificate: bytes) -> bool:
    """Return whether the CA has signed the certificate, or raise ValueError if a PEM is invalid."""
    subject = x509.load_pem_x509_certificate(certificate)
    issuer = x509.load_pem_x509_certificate(ca_certificate)
    try:
        subject.verify_directly_issued_by(issuer)
    except ValueError, InvalidSignature:
        return False
    return True


def load_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    """Load a CA key that ``create_ca`` created, or raise ValueError for any other kind of key."""
    key = load_pem_private_key(pem, None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError("CA key is not an elliptic-curve key")  # noqa: TRY004  # Invalid user input.
    return key


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, now: datetime, validity: timedelta
) -> x509.CertificateBuilder:
    builder = x509.CertificateBuilder().subject_name(subject).issuer_name(issuer).public_key(key.public_key())
    builder = builder.serial_number(x509.random_serial_number())
    return builder.not_valid_before(now - BACKDATE).not_valid_after(now + validity)


def _sign(
    builder: x509.CertificateBuilder, key: ec.EllipticCurvePrivateKey, signing_key: ec.EllipticCurvePrivateKey
) -> CertKeyPair:
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    builder = builder.add_extension(
        x509.AuthorityKeyIdentifier.from_issuer_public_key(signing_key.public_key()), critical=False
    )
    key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return CertKeyPair(builder.sign(signing_key, SHA256()).public_bytes(Encoding.PEM), key_pem)
