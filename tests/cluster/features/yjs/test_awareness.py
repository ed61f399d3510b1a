"""Awareness markers under requests that race with the deletion of their document."""

from typing import Any

import pytest

from durable_streams_cluster.features.yjs.paths import LOG_PREFIX
from durable_streams_cluster.streams.commands import Create, Delete
from tests.cluster.features.yjs.test_auth import DOC, AuthenticatedYjsApp
from tests.support.divert import divert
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

    def interleave(self, command_type: type, *, before: tuple[str, ...] = (), after: tuple[str, ...] = ()) -> None:
        """Send requests before and after the next command of a type."""
        original = self.world.streams.submit

        async def call(command: Any) -> object:
            self.world.streams.submit = original
            for request in before:
                assert await self.status(request) in (201, 204)
            result = await original(command)
            for request in after:
                assert await self.status(request) in (201, 204)
            return result

        self.world.streams.submit = divert(self.world.streams, command_type, call)


@pytest.mark.parametrize("race", [(f"DELETE {DOC}",), (f"DELETE {DOC}", f"PUT {DOC}")], ids=["deleted", "recreated"])
async def test_put_leaves_no_marker_if_document_is_deleted_first(race: tuple[str, ...]) -> None:
    app = RacingApp(await start_node())
    await app.status(f"PUT {DOC}")
    app.interleave(Create, before=race)
    status = await app.status(f"PUT {AWARENESS}")
    assert (status, await app.markers()) == (404, [])


async def test_delete_removes_marker_that_is_created_meanwhile() -> None:
    app = RacingApp(await start_node())
    await app.status(f"PUT {DOC}")
    app.interleave(Delete, before=(f"PUT {AWARENESS}",))
    assert await app.status(f"DELETE {DOC}") == 204
    assert await app.markers() == []


async def test_delete_keeps_marker_of_recreated_document() -> None:
    app = RacingApp(await start_node())
    await app.status(f"PUT {DOC}")
    app.interleave(Delete, after=(f"PUT {DOC}", f"PUT {AWARENESS}"))
    assert await app.status(f"DELETE {DOC}") == 204
    assert await app.status(f"HEAD {AWARENESS}") == 200
