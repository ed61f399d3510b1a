"""Tests for the reloading of the files with which a gateway connects to the nodes."""

from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from durable_streams_cluster.gateway.target_tls import TargetTlsReloader
from durable_streams_cluster.net.tls import TlsReloader
from tests.support.certificates import CertificateAuthority


async def test_applies_new_ca_with_last_valid_certificate(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path)
    first = authority.issue("first")
    renewed = authority.issue("renewed")
    certificates = TlsReloader(authority.files("gateway", pair=first))
    apply = Mock()
    reloader = TargetTlsReloader(str(authority.ca), certificates, apply)
    steps = [
        (authority.issue("early", starts_in=timedelta(days=1)), first),
        (renewed._replace(key=first.key), first),
        (renewed, renewed),
    ]
    for written, expected in steps:
        ca = CertificateAuthority(tmp_path, "other").ca.read_bytes()
        authority.ca.write_bytes(ca)
        authority.write("gateway", written)
        await certificates.reload()
        await reloader.reload()
        apply.assert_called_with(ca, expected.key, expected.certificate)


async def test_logs_invalid_ca_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    ca = tmp_path / "ca.crt"
    ca.write_text("not PEM")
    apply = Mock()
    reloader = TargetTlsReloader(str(ca), None, apply)
    await reloader.reload()
    await reloader.reload()
    assert not apply.called
    assert caplog.messages == ["failed to reload target-ca; keeping the previous files"]
