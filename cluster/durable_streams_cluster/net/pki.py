"""A private certificate authority (CA) for clusters that have none. The current time is always an argument.

All certificates carry key identifiers, and the CA certificate also declares its key usage (RFC 5280 4.2.1.1 to
4.2.1.3). Python 3.13 and later reject certificates without these extensions.
"""

import ipaddress
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

EARLIER = timedelta(hours=1)
"""New certificates are backdated by this much, to tolerate clock skew."""


class Papers(NamedTuple):
    """A PEM-encoded certificate and its private key."""

    certificate: bytes
    key: bytes


def authority(name: str, now: datetime, lasts: timedelta) -> Papers:
    """Create a self-signed CA certificate and its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _name(name)
    made = _builder(subject, subject, key, now, lasts)
    made = made.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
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
    return _signed(made.add_extension(usage, critical=True), key, key)


def vouched(by: Papers, name: str, hosts: Sequence[str], now: datetime, lasts: timedelta) -> Papers:
    """Issue a certificate for these host names and IP addresses, valid for server and client authentication."""
    issuer = x509.load_pem_x509_certificate(by.certificate)
    key = ec.generate_private_key(ec.SECP256R1())
    made = _builder(_name(name), issuer.subject, key, now, lasts)
    uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    made = made.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    made = made.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
    if hosts:
        made = made.add_extension(x509.SubjectAlternativeName([_host(each) for each in hosts]), critical=False)
    return _signed(made, key, load_key(by.key))


def hosts_of(certificate: bytes) -> list[str]:
    """Return the certificate's subject alternative names, or raise ValueError if the PEM is invalid."""
    parts = [each.value for each in x509.load_pem_x509_certificate(certificate).extensions]
    return [str(name.value) for part in parts if isinstance(part, x509.SubjectAlternativeName) for name in part]


def ends_s(certificate: bytes) -> float:
    """Return the expiry time of the first certificate in Unix seconds, or raise ValueError if the PEM is invalid."""
    return x509.load_pem_x509_certificate(certificate).not_valid_after_utc.timestamp()


def load_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    """Load a CA key that ``authority`` created, or raise ValueError for any other kind of key."""
    key = load_pem_private_key(pem, None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError("CA key is not an elliptic-curve key")  # noqa: TRY004  # Invalid user input.
    return key


def _name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, now: datetime, lasts: timedelta
) -> x509.CertificateBuilder:
    made = x509.CertificateBuilder().subject_name(subject).issuer_name(issuer).public_key(key.public_key())
    made = made.serial_number(x509.random_serial_number())
    return made.not_valid_before(now - EARLIER).not_valid_after(now + lasts)


def _signed(made: x509.CertificateBuilder, key: ec.EllipticCurvePrivateKey, by: ec.EllipticCurvePrivateKey) -> Papers:
    made = made.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    made = made.add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(by.public_key()), critical=False)
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return Papers(made.sign(by, SHA256()).public_bytes(Encoding.PEM), private)
