"""Fuzz target for the link protocol.

Whatever frames a gateway sends, the node keeps running, logs no unexpected error, and is left with nothing open.
"""

import asyncio
import logging
from unittest.mock import patch

from durable_streams_cluster.api.interface import OffsetSentinel, Since, Tail
from durable_streams_cluster.routing import messages
from durable_streams_cluster.streams.commands import (
    Append,
    Create,
    Delete,
    Fork,
    LeaseHolder,
    LeaseTerms,
    Producer,
    RenewLease,
    ReplaceMetadata,
    WriteCommand,
)
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Created
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.gateway.fake_channel import ANONYMOUS, make_stub
from tests.support.virtual_time_node import append, create, settle, simulate, start_node

FRAME_SEPARATOR = b"\n\n\n"
_JSON = "application/json"
_AT = Offset(1, 1)


def _batch(*batch: messages.ClientMessage) -> bytes:
    return b"\1\0\0\0\0" + messages.encode(batch)


_COMMANDS: tuple[WriteCommand, ...] = (
    Append("s", "text/plain", b"x", False, b"1", Producer("p", 0, 0)),
    Append("s", None, b"", True, None, None, _AT, max_stream_id=1),
    Create("t", _JSON, 60, None, False, b"1,2", None, owner="o", user_metadata="{}", lease=LeaseTerms(1000, b"3")),
    Create("f", None, None, 2**40, False, b"", Fork("s", _AT, 1)),
    RenewLease("s", LeaseHolder("p", 0), 1000, b"x", "text/plain"),
    ReplaceMetadata("s", '{"a":1}', "1-0"),
    Delete("s"),
)
SEEDS = (
    *(_batch(messages.Follow(1, "s", _AT), messages.Write(1, command)) for command in _COMMANDS),
    *(_batch(messages.Read.create(1, "s", at, 1, 1)) for at in (_AT, OffsetSentinel.NOW, Tail(1, _AT), Since(1))),
    _batch(messages.Hello(0), messages.Head(1, "s"), messages.ListStreams(2, "s", "", 10), messages.Cancel(1)),
    _batch(messages.ReadLastStreamId(1, "s")),
    _batch(messages.Call(1, "m", b"", True), messages.Credit(1, 1)),
    b"\4\0\0\0\0" + FRAME_SEPARATOR + b"\3\0\0\0\0" + messages.encode(messages.Head(1, "s")),
)


def check_frames(data: bytes) -> None:
    """Send frames on a ``Link`` call, and then end the call."""

    async def main() -> None:
        world = await start_node()
        await world.streams.submit(create("s"))
        await world.streams.submit(append("s", b"x"))
        await world.streams.submit(append("s", b"yz"))
        pending = [pb.LinkFrames(payload=data.split(FRAME_SEPARATOR))]

        async def receive() -> object:
            return pending.pop() if pending else await asyncio.sleep(0.1)

        async def discard(_: object) -> None:
            pass

        await make_stub(world).handlers.link(ANONYMOUS, 0, discard, receive, discard)
        await settle()
        assert isinstance(await world.streams.submit(create("after the link")), Created)
        assert (world.metrics.live_readers.get("follow", 0), world.app.budget.unsent_bytes) == (0, 0)
        assert not world.streams.watches.paths

    with patch.object(logging.Logger, "error") as log_error:
        simulate(main)
    assert not log_error.called, log_error.call_args
