"""Rules for the names, the usage, the key type and the dates of a certificate.

A CA file often holds a company's root, which other services' certificates chain to as well. A valid chain therefore
does not identify a node: a peer's certificate must also share a name with this node's. There is no rule on issuers,
because it would split a cluster when an intermediate CA gets a new key.
"""

import ipaddress
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID, PublicKeyAlgorithmOID

LOCAL_NAMES = ("localhost", "localhost.localdomain")
"""Names that the certificates of unrelated services often have in common."""
MAX_LISTED_CHARS = 500
"""Maximum length of a certificate's list of names in an error."""


class Certificate:
    """The properties of an X.509 certificate that the rules use. Each check raises ValueError with the cause.

    Attributes:
        expires_at: The end of the validity period.
    """

    def __init__(self, certificate: x509.Certificate) -> None:
        self._certificate = certificate
        self._starts_at = certificate.not_valid_before_utc
        self.expires_at = certificate.not_valid_after_utc

    @classmethod
    def from_pem(cls, pem: bytes) -> Certificate:
        """Parse the first certificate of a PEM file. Raises ValueError."""
        with _translate_parse_errors():
            return cls(x509.load_pem_x509_certificate(pem))

    @classmethod
    def from_der(cls, der: bytes) -> Certificate:
        """Parse the certificate from a TLS handshake. Raises ValueError."""
        with _translate_parse_errors():
            return cls(x509.load_der_x509_certificate(der))

    @cached_property
    def names(self) -> frozenset[str]:
        """The common names, DNS names and URIs, except for ``LOCAL_NAMES`` and IP addresses."""
        with _translate_parse_errors():
            attributes = self._certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        names = [str(attribute.value) for attribute in attributes]
        names += self._list_alt_names(x509.DNSName)
        names += self._list_alt_names(x509.UniformResourceIdentifier)
        return frozenset(filter(_identifies_service, names))

    def check_shares_name(self, peer: Certificate) -> None:
        """Require a name in common with a peer's certificate. Whole names are compared, so ``*`` matches only ``*``."""
        if self.names & peer.names or self._has_dns_name_in(peer.names) or peer._has_dns_name_in(self.names):
            return
        raise ValueError(
            f"the certificates share no name: the peer has {_format_names(peer.names)}, and this node has "
            f"{_format_names(self.names)}"
        )

    def check_has_name(self) -> None:
        """Require a name that the certificate could share with a peer's."""
        if not self.names:
            raise ValueError(
                "the certificate has no name that identifies a node; localhost and IP addresses do not count. Next "
                "step: give the certificates of all nodes the same common name, DNS name or URI"
            )

    def check_server_usage(self) -> None:
        """Require ``serverAuth`` if the certificate has an extended key usage (RFC 5280 4.2.1.12)."""
        try:
            usages = self._find_extension(x509.ExtendedKeyUsage)
        except ValueError:
            return  # Clients accept some extensions that are not strict DER, so the certificate may still work.
        if usages is not None and ExtendedKeyUsageOID.SERVER_AUTH not in usages:
            raise ValueError(
                "the certificate's extended key usage excludes serverAuth. Next step: issue a certificate that has it"
            )

    def check_grpc_key_type(self, private_key: bytes) -> None:
        """Require a type of key with which gRPC can complete a handshake."""
        if self._certificate.public_key_algorithm_oid == PublicKeyAlgorithmOID.RSAES_PKCS1_v1_5:
            _check_rsa_key(private_key)
            return
        with _translate_parse_errors():
            key = self._certificate.public_key()
        if isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1):
            # gRPC needs the standard encoding, which names the curve instead of listing its parameters.
            standard_encoding = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
            if standard_encoding in self._certificate.tbs_certificate_bytes:
                return
        raise ValueError(
            "gRPC does not support the certificate's type of key. Next step: issue a certificate with an RSA key, or "
            "with a key on the named curve P-256 or P-384"
        )

    def check_dates(self, now_s: float) -> None:
        """Require the Unix time ``now_s`` to be within the validity period."""
        if now_s < self._starts_at.timestamp():
            raise ValueError(
                f"the certificate is not yet valid: it starts at {self._starts_at}. Next step: check this "
                "machine's clock"
            )
        if now_s > self.expires_at.timestamp():
            raise ValueError(
                f"the certificate has expired: it ended at {self.expires_at}. Next step: renew it, or correct this "
                "machine's clock"
            )

    def _has_dns_name_in(self, names: frozenset[str]) -> bool:
        """Return whether one of ``names`` is a DNS name of this certificate, without regard to case (RFC 4343)."""
        dns_names = {name.lower() for name in self._list_alt_names(x509.DNSName)}
        return any(name.isascii() and name.lower() in dns_names for name in names)

    def _list_alt_names(self, kind: type[x509.DNSName | x509.UniformResourceIdentifier]) -> list[str]:
        alt_names = self._find_extension(x509.SubjectAlternativeName)
        return [] if alt_names is None else alt_names.get_values_for_type(kind)

    def _find_extension[ExtensionT: x509.ExtensionType](self, kind: type[ExtensionT]) -> ExtensionT | None:
        with _translate_parse_errors():
            extensions = self._certificate.extensions
        try:
            return extensions.get_extension_for_class(kind).value
        except x509.ExtensionNotFound:
            return None


@contextmanager
def _translate_parse_errors() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # The parse errors of ``cryptography`` have no common base class.
        raise ValueError(f"invalid certificate: {error}. Next step: reissue it") from error


def _check_rsa_key(pem: bytes) -> None:
    """Refuse a key with more than two primes. OpenSSL loads it, but neither gRPC nor ``cryptography`` does."""
    try:
        load_pem_private_key(pem, None, unsafe_skip_rsa_key_validation=True)  # The key is only parsed, and never used.
    except ValueError:
        raise ValueError(
            "gRPC does not support this form of RSA key. Next step: issue a certificate for a standard RSA key with "
            "two primes"
        ) from None


def _identifies_service(name: str) -> bool:
    host = name.lower().removesuffix(".").strip("[]")
    if not host or host in LOCAL_NAMES:
        return False
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return True
    return False


def _format_names(names: frozenset[str]) -> str:
    text = ascii(sorted(names))
    if len(text) > MAX_LISTED_CHARS:
        return text[:MAX_LISTED_CHARS] + "..."
    return text
