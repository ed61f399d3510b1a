"""Certificate rotation in a running client."""

from pathlib import Path

import grpc
import pytest

from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_client.transport.tls import Tls
from tests.support.certificates import CertificateAuthority
from tests.support.event_loops import occupy_default_executor


async def test_new_calls_use_reloaded_certificates(tmp_path: Path) -> None:
    """Regression: a gateway kept its initial CA, and rejected nodes that restarted after a CA rotation."""
    authority = CertificateAuthority(tmp_path)
    files = authority.files("client")
    transport = GrpcTransport(["nowhere:1"], tls=Tls(files.certificate, files.certificate, files.key))
    try:
        transport._stub("nowhere:1")
        (old_channel,) = transport._channels.values()
        assert not await transport.reload_tls()
        assert list(transport._channels.values()) == [old_channel]
        authority.write("client", authority.issue("new"))
        assert await transport.reload_tls()
        transport._stub("nowhere:1")
        assert old_channel not in transport._channels.values()
        authority.write("client", authority.issue("newer"))
        assert await transport.reload_tls()
        assert transport._retired_channels[0] is old_channel
        assert old_channel.get_state(try_to_connect=False) is not grpc.ChannelConnectivity.SHUTDOWN, (
            "it may carry calls"
        )
        Path(files.key).write_bytes(authority.issue("another").key)
        with pytest.raises(OSError, match=r"KEY_VALUES_MISMATCH|key values mismatch"):
            await transport.reload_tls()
    finally:
        await transport.aclose()


@pytest.mark.loop("asyncio", timeout_s=10)
async def test_reloads_while_default_executor_is_busy(tmp_path):
    authority = CertificateAuthority(tmp_path)
    files = authority.files("client")
    transport = GrpcTransport(["127.0.0.1:1"], tls=Tls(files.certificate, files.certificate, files.key))
    authority.write("client", authority.issue("new"))
    try:
        with occupy_default_executor():
            assert await transport.reload_tls()
    finally:
        await transport.aclose()
