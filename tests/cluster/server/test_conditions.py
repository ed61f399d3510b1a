"""Conditions over real connections, which offer requests to the fast path, on a node and through a gateway."""

from pathlib import Path

import pytest

from tests.cluster.server.access_harness import OK, running_deployment

pytestmark = pytest.mark.slow

STREAM = "/v1/stream/{t}/s"
PRODUCER = {"producer-id": "p", "producer-epoch": "0", "producer-seq": "0"}


@pytest.mark.parametrize("server", ["node", "gateway"])
async def test_false_condition_stores_nothing(server: str, tmp_path: Path) -> None:
    async with running_deployment(tmp_path) as deployment:
        tenant = deployment.new_tenant(server)
        start = (await tenant.send(f"PUT {STREAM}", {"if-none-match": "*"})).headers["stream-next-offset"]
        batch = {"stream-expected-offset": start, **PRODUCER}
        assert [(await tenant.send(f"POST {STREAM}", batch, content=b"a")).status_code for _ in range(2)] == [200, 204]
        for name, value, status in (
            ("stream-expected-offset", start, "409"),
            ("if-match", start, "412"),
            ("if-none-match", "*", "412"),
            ("stream-record-match", "1", "400"),
        ):
            assert await tenant.http(f"POST {STREAM}", {name: value}, content=b"lost") == status, name
        assert await tenant.http(f"PUT {STREAM}", {"if-none-match": "*"}) == "412"
        assert await tenant.http(f"GET {STREAM}?key=a") == "400"
        assert (await tenant.send(f"GET {STREAM}")).content == b"a"


async def test_proxy_forwards_conditions(tmp_path: Path) -> None:
    async with running_deployment(tmp_path) as deployment:
        tenant = deployment.new_tenant("node")
        for line, headers in (
            ("POST /v1/proxy", tenant.upstream_headers),
            ("POST /x/echo/?key=a", {"proxy-authorization": tenant.bearer()}),
        ):
            assert await tenant.proxy(line, {**headers, "if-match": '"tag"'}) == OK
