"""The admin API and ``/v1/whoami``: documents, status codes, and protection against other websites."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from durable_streams_cluster import EmbeddedNode
from durable_streams_cluster.admin.service import AdminService
from durable_streams_cluster.http_api.admin import documents
from durable_streams_proto.v1.admin_pb2 import MemberStatus, StatusResponse
from durable_streams_proto.v1.peer_pb2 import Member, MemberChangeResponse
from tests.cluster.server.access_harness import auth_file, running_deployment

STATUS = "/v1/admin/status"
TRANSFER = "/v1/admin/transfer-leadership"
USAGE = "/v1/admin/usage"
JSON = {"content-type": "application/json"}


@contextlib.asynccontextmanager
async def mounted(**settings: Any) -> AsyncIterator[httpx.AsyncClient]:
    node = EmbeddedNode(None, **settings)
    transport = httpx.ASGITransport(Starlette(routes=[Mount("/streams", node.asgi)]))
    async with node, httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:8000/streams") as client:
        yield client


@pytest.fixture
def change_membership(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    mock = AsyncMock(return_value=MemberChangeResponse(result=MemberChangeResponse.DONE))
    monkeypatch.setattr(AdminService, "change_membership", mock)
    return mock


async def test_status_reports_shards_nodes_and_traffic() -> None:
    async with mounted(node="solo") as client:
        await client.put("/v1/stream/a", headers=JSON)
        (before,) = (await client.get(STATUS)).json()["nodes"]
        await client.post("/v1/stream/a", json=12345)
        status = (await client.get(STATUS)).json()
    (shard,) = status["shards"]
    (node,) = status["nodes"]
    assert (status["servedBy"], status["gateway"]) == ({"kind": "node", "node": "solo"}, None)
    assert (shard["id"], shard["leader"], shard["leaderConfirmed"]) == (0, "solo", True)
    assert [(each["node"], each["role"], each["lag"]) for each in shard["members"]] == [("solo", "leader", 0)]
    traffic = node["traffic"]
    assert traffic["runId"] == before["traffic"]["runId"]
    assert (traffic["appends"] - before["traffic"]["appends"], traffic["appendBytes"]) == (1, 5)
    assert all(len(each["counts"]) == len(each["bounds"]) + 1 for each in traffic["latency"].values())


def test_unknown_values_of_unreachable_member_are_null() -> None:
    row = MemberStatus(member=Member(node="n2", address="h2:4439", voter=True), error="connection refused")
    status = documents.describe_status(StatusResponse(term=3, members=[row]), None)
    (shard,) = status["shards"]
    (node,) = status["nodes"]
    (member,) = shard["members"]
    assert (shard["leader"], member["reachable"], member["error"]) == (None, False, "connection refused")
    assert {member[key] for key in ("role", "term", "appliedIndex", "matchIndex", "lag")} == {None}
    assert {node[key] for key in ("version", "diskFreeBytes", "traffic")} == {None}


async def test_transfer_maps_each_result_to_a_status(change_membership: AsyncMock) -> None:
    async with mounted() as client:
        for name, status in (("DONE", 200), ("REJECTED", 409), ("NO_LEADER", 503), ("UNKNOWN", 504)):
            result = MemberChangeResponse.Result.Value(name)
            change_membership.return_value = MemberChangeResponse(result=result, message="the reason")
            response = await client.post(TRANSFER, json={"to": "n2", "shard": 0})
            assert (response.status_code, "the reason" in response.text) == (status, True)
            assert change_membership.call_args.args[0].transfer == "n2"
        await client.post(TRANSFER, json={})
        assert change_membership.call_args.args[0].WhichOneof("change") == "transfer"


async def test_rejects_transfer_of_unknown_shard() -> None:
    async with mounted() as client:
        response = await client.post(TRANSFER, json={"shard": 1})
    assert (response.status_code, response.json()["error"]["field"]) == (400, "shard")


async def test_rejects_invalid_transfer(change_membership: AsyncMock) -> None:
    cases = {
        b'{"shard":-1}': "shard",
        b'{"to":"no such name"}': "to",
        b'{"to":""}': "to",
        b'{"node":"n2"}': "body",
        b"\xff": "body",
        b"": "body",
        b"{}" + b" " * documents.MAX_REQUEST_BYTES: "body",
    }
    async with mounted() as client:
        for body, field in cases.items():
            response = await client.post(TRANSFER, headers=JSON, content=body)
            assert (response.status_code, response.json()["error"]["field"]) == (400, field)
        for content_type in ("text/plain", "text/plain; application/json", "application/x-www-form-urlencoded"):
            response = await client.post(TRANSFER, headers={"content-type": content_type}, content=b"{}")
            assert (response.status_code, response.json()["error"]["field"]) == (400, "Content-Type")
        assert (await client.get(TRANSFER)).status_code == 405
        assert (await client.get("/v1/admin/other")).status_code == 404
    change_membership.assert_not_called()


@pytest.mark.parametrize("cors_origins", ["*", "http://evil.test"])
async def test_rejects_other_origins_and_rebound_hosts(cors_origins: str, change_membership: AsyncMock) -> None:
    attacks = [
        ({"origin": "http://evil.test"}, "Origin"),
        ({"origin": "null"}, "Origin"),
        ({"origin": "http://127.0.0.1:9000"}, "Origin"),
        ({"sec-fetch-site": "cross-site"}, "Origin"),
        ({"sec-fetch-site": "same-site"}, "Origin"),
        ({"host": "evil.test:9000"}, "Host"),
        ({"host": "evil.test:9000", "authorization": "Bearer x"}, "Host"),
        ({"host": "evil.test:9000", "origin": "http://evil.test:9000"}, "Origin"),
        ({"host": "127.0.0.1.evil.test"}, "Host"),
        ({"host": "localhost.evil.test"}, "Host"),
        ({"host": "streams.test.evil.test"}, "Host"),
    ]
    async with mounted(cors_origins=cors_origins, public_url="https://streams.test/streams") as client:
        for headers, field in attacks:
            responses = await client.get(STATUS, headers=headers), await client.post(TRANSFER, headers=headers, json={})
            for response in responses:
                assert (response.status_code, response.json()["error"]["field"]) == (403, field), headers
    change_membership.assert_not_called()


async def test_accepts_own_pages_and_hides_responses_from_other_origins() -> None:
    own = [
        {},
        {"host": "LOCALHOST"},
        {"host": "[::1]:8000", "origin": "http://[::1]:8000"},
        {"sec-fetch-site": "none"},
        {"host": "streams.test", "origin": "https://streams.test", "sec-fetch-site": "same-origin"},
        {"origin": "https://streams.test"},  # A reverse proxy has rewritten Host.
    ]
    async with mounted(public_url="https://streams.test/streams") as client:
        responses = [await client.get(STATUS, headers=headers) for headers in own]
        assert [response.status_code for response in responses] == [200] * len(own)
        for response in (*responses, await client.post(TRANSFER, json={})):
            assert "access-control-allow-origin" not in response.headers
            assert response.headers["cross-origin-resource-policy"] == "same-origin"


async def test_whoami_grants_everything_without_authentication() -> None:
    async with mounted() as client:
        caller = (await client.get("/v1/whoami")).json()
    assert (caller["authEnabled"], caller["admin"], caller["name"], caller["expiresAt"]) == (False, True, None, None)
    assert all("" in paths for paths in caller["grants"].values())


@pytest.mark.slow
@pytest.mark.parametrize("server", ["node", "gateway"])
async def test_credentials_decide_what_the_caller_sees(server: str, tmp_path: Path) -> None:
    async with running_deployment(tmp_path) as deployment:
        url = deployment.urls[server]
        tenant = deployment.new_tenant(server)
        status = (await tenant.send(f"GET {STATUS}", {"host": "any.test"})).json()
        assert (status["servedBy"]["kind"], status["gateway"] is not None) == (server, server == "gateway")
        assert status["shards"][0]["leader"] == status["servedBy"]["node"]

        deployment.set_policy(auth_file(["list"]))
        caller = (await tenant.send("GET /v1/whoami")).json()
        assert (caller["authEnabled"], caller["anonymous"], caller["admin"]) == (True, False, False)
        assert (caller["name"], caller["server"]["kind"]) == ("test t0", server)
        assert caller["expiresAt"].startswith("3058-")
        assert (caller["grants"]["list"], caller["grants"]["append"]) == (["t0/", "yjs/t0/"], [])

        anonymous = (await deployment.http.get(f"{url}/v1/whoami")).json()
        assert (anonymous["authEnabled"], anonymous["anonymous"], anonymous["scopes"]) == (True, True, [])

        deployment.set_policy(auth_file().replace("allow = []", 'allow = ["admin"]'))
        assert (await deployment.http.get(url + STATUS)).status_code == 200
        assert (await deployment.http.get(url + STATUS, headers={"host": "evil.test"})).status_code == 403


async def test_usage_of_one_tenant_needs_only_the_list_scope(tmp_path: Path) -> None:
    def policy(*scopes: str) -> str:
        return auth_file(scopes) + "[tenants]"

    expected = {"owners": [{"owner": "tenant ann", "streams": 1, "storedBytes": 3}]}
    async with running_deployment(tmp_path) as deployment:
        deployment.set_policy(policy("create:tenants/"))
        await deployment.new_tenant("node").send("PUT /v1/stream/tenants/ann/a", content=b"abc")
        for server in ("node", "gateway"):
            caller = deployment.new_tenant(server)
            deployment.set_policy(policy("list:tenants/ann/"))
            assert (await caller.send(f"GET {USAGE}?owner=tenant+ann")).json() == expected
            for query in ("", "owner=tenant+bob", "owner=tenant+anna", "owner=tenant", "owner=token+gateway"):
                assert await caller.http(f"GET {USAGE}?{query}") == "403"

            deployment.set_policy(policy("admin"))
            for query in ("", "owner=tenant+ann"):
                assert (await caller.send(f"GET {USAGE}?{query}")).json() == expected
            assert (await caller.send(f"GET {USAGE}?after=tenant+ann")).json() == {"owners": []}
            for query in ("owner=", "owner=a&after=b", "tenant=ann"):
                assert await caller.http(f"GET {USAGE}?{query}") == "400"
