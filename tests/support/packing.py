"""Packing on demand, regardless of the age and size of the data."""

from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.streams.packing import build_pack
from tests.support.generators import run_to_completion


async def pack(group: GroupHandle, path: str) -> None:
    """Pack all of a stream's own records."""
    while stream := group.view.find_live(path):
        command = run_to_completion(build_pack(group.view, *stream, 2**63, min_bytes=1))
        if command is None:
            return
        await group.propose(command, 0)
        assert group.view.find_live(path) != stream, "the Pack was ignored"
