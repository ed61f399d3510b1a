"""The JavaScript module in ``client/js``, with the official clients."""

import asyncio
import contextlib
from pathlib import Path

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from durable_streams_client.ai import ReadProxy
from tests.support import npm
from tests.support.asgi_server import serving
from tests.support.server_process import ReferenceServer, running, running_server

pytestmark = pytest.mark.integration

HERE = Path(__file__).parent


def test_official_client_shares_one_request() -> None:
    with running_server() as server:
        npm.run_script(HERE / "official_client.mjs", [server.url, "multiplexed"])


async def test_official_client_shares_one_request_through_read_proxy() -> None:
    with running_server() as server:
        proxy = ReadProxy(server.url, lambda _request, _path: True)
        async with contextlib.aclosing(proxy), serving(Starlette(routes=[Mount("/streams", proxy)])) as (_, url):
            arguments = [server.url, "multiplexed", f"{url}/streams/"]
            await asyncio.to_thread(npm.run_script, HERE / "official_client.mjs", arguments)


def test_pages_work_with_globals_of_react_native() -> None:
    with running_server("--in-memory") as server:
        npm.run_script(HERE / "react_native.mjs", [server.stream("")], imports=[HERE / "react_native.test.mjs"])


def test_official_client_falls_back_on_reference_server(tmp_path: Path) -> None:
    with running(ReferenceServer(tmp_path, durable=False)) as server:
        npm.run_script(HERE / "official_client.mjs", [server.url, "plain"])
