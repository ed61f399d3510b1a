"""This build serves, appends to and restores the fixture of every release."""

import asyncio
import json
import shutil
from pathlib import Path
from typing import Any

import jwt
import pytest
from pycrdt import Text

from durable_streams_client import UpgradeIncompleteError, WorkerInfo, tokens
from durable_streams_client.postgres.control import ControlStream
from durable_streams_client.postgres.position import WHOLE_TRANSACTION, position_key, read_position
from durable_streams_client.yjs import YjsDocument
from tests.compat.deployment import (
    ADMIN_TOKEN,
    CURRENT_FIXTURE,
    FIXTURES,
    JSON,
    LIMITED_TOKEN,
    ORIGINAL_BASE_PORT,
    SIGNING_KEY,
    TEXT,
    FixtureNode,
    exchange,
    observe,
    producer_headers,
    request_through_proxy,
    restore,
)
from tests.support.cluster_process import free_base_port
from tests.support.server_process import LOOPBACK, running, wait_until

MANIFESTS = {file.parent.name: json.loads(file.read_text()) for file in sorted(FIXTURES.glob("*/manifest.json"))}


def test_this_version_and_feature_level_have_a_fixture() -> None:
    assert CURRENT_FIXTURE in MANIFESTS, "run python -m tests.compat"


@pytest.mark.integration
@pytest.mark.parametrize("source", ["data", "backup"])
@pytest.mark.parametrize("release", MANIFESTS)
def test_serves_and_extends_fixture(release: str, source: str, tmp_path: Path) -> None:
    manifest = MANIFESTS[release]
    settings = {"shards": "2"}
    shutil.copytree(FIXTURES / release / source, tmp_path / source)
    if source == "backup":
        restore(tmp_path / "backup", tmp_path)
    else:
        shutil.copytree(FIXTURES / release / "bucket", tmp_path / "bucket")
        settings["moved_from"] = f"{LOOPBACK}:{ORIGINAL_BASE_PORT + 2}"
    # Proxy recordings and webhook keys expire by the wall clock, so the node runs on the date of the fixture.
    node = FixtureNode(tmp_path, free_base_port(1, shards=2), manifest["created_at_ns"], **settings)
    with running(node):
        check_responses(node, manifest["responses"])
        node.admin("read-only", "off")
        check_feature_level(node, manifest["feature_level"])
        check_writer_state(node)
        check_revocation_and_quota(node)
        asyncio.run(check_subscriptions(node, is_restored=source == "backup"))
        asyncio.run(check_unshared_exchanges(node))
        if manifest["feature_level"] < 3:
            asyncio.run(check_sharing_and_batches_are_refused(node))
        else:
            asyncio.run(check_shared_subscription(node))
        asyncio.run(check_yjs(node))
        asyncio.run(check_postgres_sync(node))
        # The upstream server no longer exists, so only the stored name can answer this request.
        assert request_through_proxy(node, manifest["upstream_url"]) == manifest["recording"]
        check_leases_expire(node)
        paths = asyncio.run(append_to_open_streams(node))
        with node.http() as http:
            responses = {request: observe(http, request) for request in (f"GET /v1/stream/{path}" for path in paths)}
    with running(node):
        check_responses(node, responses)


def check_responses(node: FixtureNode, responses: dict[str, dict[str, Any]]) -> None:
    """Compare the responses with recorded ones. A later release may add headers."""
    with node.http() as http:
        for request, expected in responses.items():
            actual = observe(http, request)
            assert {name: actual.get(name) for name in expected} == expected, request


def check_feature_level(node: FixtureNode, level: int) -> None:
    """Check that the data keeps its level during the rollback window, also after a restore."""
    with node.http() as http:
        response = http.patch("/v1/stream/ttl", headers={"stream-ttl": "90000"})
    if level == 1:
        assert response.status_code == 503
        assert "needs feature level 2" in response.text
    else:
        assert response.status_code == 204


def check_writer_state(node: FixtureNode) -> None:
    with node.http() as http:
        for seq, status in ((69, 204), (71, 409), (70, 200)):
            response = http.post("/v1/stream/produced", headers=producer_headers("p", seq), content=b"x")
            assert response.status_code == status
        for seq, status in ((5, 409), (6, 204)):
            response = http.post(
                "/v1/stream/text", headers={"content-type": TEXT, "stream-seq": str(seq)}, content=b"x"
            )
            assert response.status_code == status


def check_revocation_and_quota(node: FixtureNode) -> None:
    def read_as(subject: str) -> int:
        claims = {"iss": tokens.ISSUER, "sub": subject, "iat": 1, "exp": 2**34, "scope": "read:*"}
        with node.http(jwt.encode(claims, jwt.Key.load(SIGNING_KEY, "HS256"))) as http:
            return http.get("/v1/stream/text").status_code

    # A process answers 503 until it has read the revocation list.
    wait_until(lambda: (read_as("valid"), read_as("revoked")) == (200, 401), "the revocation was lost")
    with node.http(LIMITED_TOKEN) as http:
        assert http.put("/v1/stream/quota/-/second").status_code == 413


def check_leases_expire(node: FixtureNode) -> None:
    with node.http() as http:
        urls = ["/v1/stream/lease/stream", "/v1/stream/lease/producer"]
        wait_until(lambda: all(http.get(url).text == "died" for url in urls), "a final message is missing")
        assert ["stream-closed" in http.head(url).headers for url in urls] == [True, False]


async def check_subscriptions(node: FixtureNode, *, is_restored: bool) -> None:
    async with node.client() as client:
        assert (await client.subscription("hook").read()).webhook == f"http://{LOOPBACK}:1/hook"
        if not is_restored:  # A restore delivers work in progress again.
            assert (await client.subscription("claimed").read()).holder == "worker"
        (pending,) = (await client.subscription("jobs").claim("new")).streams
        assert (await client.stream(pending.path).read(pending.offset)).json() == ["pending"]


async def check_unshared_exchanges(node: FixtureNode) -> None:
    """Check that a worker runs at every level."""
    async with node.client() as client:
        subscription = client.subscription("unshared")
        await subscription.create("unshared/*")
        await client.stream("unshared/1").create(content_type=JSON, body=b"[1,2]")
        async with subscription.worker(idle_s=0) as worker:
            assert [work.json() async for work in worker] == [[1], [2]]
        assert not (await subscription.read()).pending


async def check_sharing_and_batches_are_refused(node: FixtureNode) -> None:
    async with node.client() as client:
        with pytest.raises(UpgradeIncompleteError, match="needs feature level 3"):
            await client.subscription("unshared").share()
        with pytest.raises(UpgradeIncompleteError, match="needs feature level 3"):
            await client.subscription("shared").create("queue/*", shared=True)
        assert not (await client.subscription("unshared").read()).shared
        assert "shared" not in [info.id for info in await client.subscriptions()]
    response = exchange(node, "unshared", "new", 1, take=1, uses_batches=True)
    assert response.status_code == 503
    assert response.json()["error"]["code"] == "upgrade_incomplete"


async def check_shared_subscription(node: FixtureNode) -> None:
    async with node.client() as client:
        details = await client.subscription("shared").read()
    assert details.shared
    assert details.workers == (WorkerInfo("worker", ("queue/held",)),)
    exchange(node, "shared", "worker", 3, keep=["queue/held"]).raise_for_status()
    response = exchange(node, "shared", "new", 1, take=10, uses_batches=True).raise_for_status()
    grants = {grant["path"]: grant for grant in response.json()["grants"]}
    assert grants.keys() == {"queue/interrupted", "queue/narrowed", "queue/waiting"}
    assert next(iter(grants)) == "queue/interrupted"
    assert not grants["queue/interrupted"]["checkpoint"]["running"], "an interruption must count as no failure"
    assert grants["queue/narrowed"]["checkpoint"]["processed"] == 1
    assert grants["queue/narrowed"]["narrowing"] == {"suspects": 2, "limit": 1}


async def check_yjs(node: FixtureNode) -> None:
    async with YjsDocument(f"{node.url}/v1/yjs/app", "doc", token=ADMIN_TOKEN) as document:
        async with document.edit() as doc:
            doc.get("text", type=Text).insert(0, "c")
        assert str((await document.read()).get("text", type=Text)) == "c" + "b" * 600 + "a" * 600


async def check_postgres_sync(node: FixtureNode) -> None:
    async with node.client() as client:
        control = ControlStream(client.stream("app/db/-/sync"))
        tenant = client.stream("org/acme/db")
        await control.load()
        assert control.checkpoint is not None
        assert not control.tables["todos"].needs_snapshot
        assert control.find_streams("todos") == [tenant.path]
        position = await read_position(tenant, position_key("app/db"), (await tenant.head()).offset)
        assert position is not None
        assert (position.epoch, position.change) == (control.epoch, WHOLE_TRANSACTION)
        await control.claim(0)


async def append_to_open_streams(node: FixtureNode) -> list[str]:
    """Append to each open stream that the node does not write itself, and return the paths."""
    async with node.client() as client:
        streams = [each async for each in client.list() if not each.closed and not each.path.startswith("wakes/")]
        for listed in streams:
            stream = client.stream(listed.path)
            await stream.append(b"7", if_match=listed.next_offset)
            assert (await stream.read(listed.next_offset)).bodies == (b"7",), listed.path
        return [listed.path for listed in streams]
