"""Certificate rotation in a running client."""

from pathlib import Path

import grpc
import pytest

from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_client.transport.tls import Tls
from tests.cluster.auth.factories import looped
from tests.support.certificates import Office


@looped
async def test_what_is_renewed_counts_for_what_is_asked_from_then_on(tmp_path: Path) -> None:
    """Regression: a gateway kept its initial CA, and rejected nodes that restarted after a CA rotation."""
    office = Office(tmp_path)
    files = office.files("client")
    transport = GrpcTransport(["nowhere:1"], tls=Tls(files.certificate, files.certificate, files.key))
    try:
        transport._stub("nowhere:1")
        (before,) = transport._channels.values()
        assert not await transport.renew()
        assert list(transport._channels.values()) == [before]
        office.write("client", office.papers("new"))
        assert await transport.renew()
        transport._stub("nowhere:1")
        assert before not in transport._channels.values()
        office.write("client", office.papers("newer"))
        assert await transport.renew()
        assert transport._former[0] is before
        assert before.get_state(try_to_connect=False) is not grpc.ChannelConnectivity.SHUTDOWN, "it may carry calls"
        Path(files.key).write_bytes(office.papers("another").key)
        with pytest.raises(OSError, match=r"KEY_VALUES_MISMATCH|key values mismatch"):
            await transport.renew()
    finally:
        await transport.aclose()
