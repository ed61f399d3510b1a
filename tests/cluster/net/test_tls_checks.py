"""Tests for the checks of TLS files at startup and at a reload."""

import subprocess
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.config.schema import TlsFiles
from durable_streams_cluster.net.pki import CertKeyPair, load_key, split_bundle
from durable_streams_cluster.net.tls import Purpose, TlsReloader
from tests.support.certificates import CLIENT_AUTH, SERVER_AUTH, CertificateAuthority

Issue = Callable[[CertificateAuthority], CertKeyPair]
PAST = timedelta(minutes=-1)
NOT_STRICT_DER = x509.UnrecognizedExtension(x509.BasicConstraints.oid, bytes.fromhex("3003010100"))
"""An extension that encodes its default value, ``CA:FALSE``."""


def issue_encrypted(ca: CertificateAuthority) -> CertKeyPair:
    pair = ca.issue("node")
    encryption = serialization.BestAvailableEncryption(b"password")
    key = load_key(pair.key).private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption)
    return CertKeyPair(pair.certificate, key)


def issue_without_intermediate(ca: CertificateAuthority) -> CertKeyPair:
    pair = CertificateAuthority(ca.folder, "intermediate", parent=ca).issue("node")
    return CertKeyPair(split_bundle(pair.certificate)[0], pair.key)


UNUSABLE = [
    (Purpose.PEERS, lambda ca: ca.issue("node", extra_extensions=[NOT_STRICT_DER]), "reissue"),
    (Purpose.PEERS, lambda ca: ca.issue("localhost"), "has no name"),
    (Purpose.PEERS, lambda ca: ca.issue("node", usages=[SERVER_AUTH]), "clientAuth"),
    (Purpose.PEERS, lambda ca: ca.issue("node", PAST, usages=[SERVER_AUTH]), "clientAuth"),
    (Purpose.PEERS, issue_without_intermediate, "intermediate"),
    (Purpose.PEERS, lambda ca: CertificateAuthority(ca.folder, "other").issue("node"), "tls.peer-ca"),
    (Purpose.HTTP, lambda ca: ca.issue("node", usages=[CLIENT_AUTH]), "excludes serverAuth"),
    (Purpose.HTTP, issue_encrypted, "key is encrypted"),
    (Purpose.HTTP, lambda ca: CertKeyPair(ca.issue("a").certificate, ca.issue("b").key), "does not match"),
    (Purpose.HTTP_AND_GRPC, lambda ca: ca.issue("node", key=ed25519.Ed25519PrivateKey.generate()), "type of key"),
    (Purpose.HTTP_AND_GRPC, lambda ca: ca.issue("node", key=ec.generate_private_key(ec.SECP521R1())), "type of key"),
]
WRONG_DATES = [
    (Purpose.HTTP, lambda ca: ca.issue("node", PAST), "has expired"),
    (Purpose.PEERS, lambda ca: ca.issue("node", PAST), "has expired"),
    (Purpose.PEERS, lambda ca: ca.issue("node", starts_in=timedelta(days=1)), "not yet valid"),
    (
        Purpose.PEERS,
        lambda ca: CertificateAuthority(ca.folder, "old", parent=ca, lifetime=PAST).issue("node"),
        "its CA",
    ),
]
USABLE = [
    (Purpose.HTTP_AND_GRPC, lambda ca: ca.issue("node", extra_extensions=[NOT_STRICT_DER])),
    (Purpose.PEERS, lambda ca: ca.issue("node", usages=[])),
    (Purpose.PEERS, lambda ca: ca.issue("node", key=ed25519.Ed25519PrivateKey.generate())),
    (Purpose.HTTP, lambda ca: ca.issue("localhost", usages=[SERVER_AUTH])),
    (Purpose.HTTP, lambda ca: CertificateAuthority(ca.folder, "public").issue("node")),
    (Purpose.HTTP_AND_GRPC, lambda ca: ca.issue("node", key=ec.generate_private_key(ec.SECP384R1()))),
    (Purpose.HTTP_AND_GRPC, lambda ca: ca.issue("node", key=rsa.generate_private_key(65537, 2048))),
]


@pytest.fixture
def ca(tmp_path: Path) -> CertificateAuthority:
    return CertificateAuthority(tmp_path)


def load(ca: CertificateAuthority, purpose: Purpose, pair: CertKeyPair | None = None) -> TlsReloader:
    return TlsReloader(ca.files("node", verify_peers=True, pair=pair), purpose)


def logged_errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [vars(record)["fields"]["error"] for record in caplog.records if record.levelname == "ERROR"]


@pytest.mark.parametrize(("purpose", "issue"), USABLE)
def test_accepts_usable_files(ca: CertificateAuthority, purpose: Purpose, issue: Issue) -> None:
    assert not load(ca, purpose, issue(ca)).startup_date_error


@pytest.mark.parametrize(("purpose", "issue", "cause"), UNUSABLE)
def test_refuses_unusable_files(ca: CertificateAuthority, purpose: Purpose, issue: Issue, cause: str) -> None:
    with pytest.raises(ConfigError, match=f"node.crt: .*{cause}"):
        load(ca, purpose, issue(ca))


@pytest.mark.parametrize(("purpose", "issue", "cause"), WRONG_DATES)
async def test_renewal_repairs_wrong_dates(
    ca: CertificateAuthority, purpose: Purpose, issue: Issue, cause: str
) -> None:
    reloader = load(ca, purpose, issue(ca))
    assert cause in reloader.startup_date_error
    ca.write("node", ca.issue("renewed"))
    await reloader.reload()
    assert reloader.certificate.names == {"renewed"}


@pytest.mark.parametrize(("purpose", "issue", "cause"), UNUSABLE + WRONG_DATES)
async def test_reload_keeps_previous_files(
    ca: CertificateAuthority, caplog: pytest.LogCaptureFixture, purpose: Purpose, issue: Issue, cause: str
) -> None:
    reloader = load(ca, purpose)
    previous = reloader.server_context
    ca.write("node", issue(ca))
    await reloader.reload()
    await reloader.reload()
    assert reloader.server_context is previous
    (error,) = logged_errors(caplog)
    assert cause in error


@pytest.mark.parametrize(
    ("purpose", "issue", "cause"), [*UNUSABLE, *WRONG_DATES, (Purpose.PEERS, None, "No such file")]
)
async def test_removal_of_ca_always_takes_effect(
    ca: CertificateAuthority, caplog: pytest.LogCaptureFixture, purpose: Purpose, issue: Issue | None, cause: str
) -> None:
    remaining = ca.ca.read_bytes()
    ca.ca.write_bytes(remaining + CertificateAuthority(ca.folder, "removed").ca.read_bytes())
    reloader = load(ca, purpose)
    ca.ca.write_bytes(remaining)
    if issue is None:
        (ca.folder / "node.key").unlink()
    else:
        ca.write("node", issue(ca))
    await reloader.reload()
    await reloader.reload()
    assert reloader.pems.ca == remaining
    assert len(reloader.server_context.get_ca_certs()) == len(reloader.client_context.get_ca_certs()) == 1
    (error,) = logged_errors(caplog)
    assert cause in error


@pytest.mark.integration
@pytest.mark.parametrize(
    "key",
    [
        "rsa:2048 -pkeyopt rsa_keygen_primes:3",
        "rsa-pss",
        "ec -pkeyopt ec_paramgen_curve:P-256 -pkeyopt ec_param_enc:explicit",
    ],
)
def test_refuses_variant_of_key_that_grpc_cannot_load(tmp_path: Path, key: str) -> None:
    command = f"openssl req -x509 -nodes -subj /CN=node -out node.crt -keyout node.key -newkey {key}"
    subprocess.run(command.split(), cwd=tmp_path, check=True)
    files = TlsFiles(str(tmp_path / "node.crt"), str(tmp_path / "node.key"), None)
    # Older versions of ``cryptography`` refuse explicit parameters themselves.
    with pytest.raises(ConfigError, match=r"gRPC does not support|explicit parameters are unsupported"):
        TlsReloader(files, Purpose.HTTP_AND_GRPC)
