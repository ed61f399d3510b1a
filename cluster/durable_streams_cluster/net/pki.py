"""Certificates for a cluster that has none: an authority of its own, and what it vouches for. Time is an argument.

They name their keys, and the authority what its key is for (RFC 5280 4.2.1.1 to 4.2.1.3): from 3.13 on Python believes
no others.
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
"""Clocks differ: what is new holds since a while ago."""


class Papers(NamedTuple):
    """A certificate and its key, as PEM."""

    certificate: bytes
    key: bytes


def authority(name: str, now: datetime, lasts: timedelta) -> Papers:
    """One that vouches for others, and for itself."""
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
    """A certificate for these names and addresses, of a server and of a client alike."""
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
    """Names and addresses that a certificate is for. Raises ValueError: it is none."""
    parts = [each.value for each in x509.load_pem_x509_certificate(certificate).extensions]
    return [str(name.value) for part in parts if isinstance(part, x509.SubjectAlternativeName) for name in part]


def ends_s(certificate: bytes) -> float:
    """When it ends, in Unix seconds; of several the first one is it. Raises ValueError: it is none."""
    return x509.load_pem_x509_certificate(certificate).not_valid_after_utc.timestamp()


def load_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    """The key of ``authority``. Raises ValueError: it is another."""
    key = load_pem_private_key(pem, None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError("the key is not one that was made here")  # noqa: TRY004  # of what somebody gave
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
