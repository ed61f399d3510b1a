"""Awareness markers under requests that race with the deletion of their document."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from durable_streams_cluster.features.yjs.paths import LOG_PREFIX
from tests.cluster.features.yjs.test_auth import DOC, AuthenticatedYjsApp
from tests.support.virtual_time_node import start_node

pytestmark = pytest.mark.loop("virtual")

AWARENESS = f"{DOC}?awareness=more"


class RacingApp(AuthenticatedYjsApp):
    """An app that lets a test send other requests in the middle of one."""

    async def status(self, request: str) -> int | None:
        return (await self.request(request, "all:yjs/")).status

    async def markers(self) -> list[str]:
        return [
            info.path
            for info in (await self.world.streams.list_streams(LOG_PREFIX, "", 10)).streams
            if "/." in info.path
        ]

    def interleave(self, method: str, *, before: tuple[str, ...] = (), after: tuple[str, ...] = ()) -> None:
        """Send requests before and after the next call of a stream service method."""
        original: Callable[[Any], Awaitable[object]] = getattr(self.world.streams, method)

        async def call(command: Any) -> object:
            setattr(self.world.streams, method, original)
            for request in before:
                assert await self.status(request) in (201, 204)
            result = await original(command)
            for request in after:
                assert await self.status(request) in (201, 204)
            return result

        setattr(self.world.streams, method, call)


@pytest.mark.parametrize("race", [(f"DELETE {DOC}",), (f"DELETE {DOC}", f"PUT {DOC}")], ids=["deleted", "recreated"])
async def test_put_leaves_no_marker_if_document_is_deleted_first(race: tuple[str, ...]) -> None:
    app = RacingApp(await start_node())
    await app.status(f"PUT {DOC}")
    app.interleave("create", before=race)
    status = await app.status(f"PUT {AWARENESS}")
    assert (status, await app.markers()) == (404, [])


async def test_delete_removes_marker_that_is_created_meanwhile() -> None:
    app = RacingApp(await start_node())
    await app.status(f"PUT {DOC}")
    app.interleave("delete", before=(f"PUT {AWARENESS}",))
    assert await app.status(f"DELETE {DOC}") == 204
    assert await app.markers() == []


async def test_delete_keeps_marker_of_recreated_document() -> None:
    app = RacingApp(await start_node())
    await app.status(f"PUT {DOC}")
    app.interleave("delete", after=(f"PUT {DOC}", f"PUT {AWARENESS}"))
    assert await app.status(f"DELETE {DOC}") == 204
    assert await app.status(f"HEAD {AWARENESS}") == 200
