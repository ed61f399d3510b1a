"""Per-owner quotas over HTTP and gRPC. Retries, closes and deletes are never rejected."""

import asyncio
import contextlib
from unittest import mock

import grpc
import pytest
from msgspec.structs import replace

from durable_streams_cluster.auth import rate_limit
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.auth.jwks import JwksCache
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import OverQuota
from durable_streams_cluster.config.prefix_policies import Policies
from durable_streams_cluster.features.yjs.paths import Document
from durable_streams_cluster.routing.calls import SingleShardCalls
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.streams.commands import Delete, Producer
from durable_streams_cluster.streams.outcomes import Appended
from durable_streams_cluster.streams.usage import OwnerUsage
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.auth.factories import POLICY, mint_token
from tests.cluster.grpc_api.harness import GrpcNode, expect_error, grpc_node, read_responses
from tests.cluster.http_api.test_auth import start_authenticated_app
from tests.support.virtual_time_node import World, append, content, create, start_node

pytestmark = pytest.mark.loop("virtual")

QUOTA_POLICY = POLICY + "\n[limits]\nstreams = 2\nstored-bytes = 10\n"
OWNER = "durable-streams me"


def make_authenticator(policy: str = QUOTA_POLICY) -> Authenticator:
    async def fetch_jwks(_: str) -> bytes:
        raise OSError("unexpected JWKS fetch")

    return Authenticator(parse(policy), JwksCache(fetch_jwks, SystemClock()), SystemClock(), Supervisor(Metrics()))


def auth_metadata(scope: str = "all:*", subject: str = "me") -> tuple[tuple[str, str], ...]:
    return (("authorization", f"Bearer {mint_token(scope, sub=subject, exp=4_000_000_000)}"),)


def create_request(path: str, **fields: object) -> pb.CreateRequest:
    return pb.CreateRequest(path=path, content_type="text/plain", **fields)  # type: ignore[arg-type]


def append_request(path: str, body: bytes, **fields: object) -> pb.AppendRequest:
    return pb.AppendRequest(path=path, content_type="text/plain", body=body, **fields)  # type: ignore[arg-type]


def usage_of(server: GrpcNode, owner: str = OWNER) -> OwnerUsage:
    return server.world.driver.group.view.usage(owner)


async def quota_error(call: object) -> str:
    code, error = await expect_error(call)
    assert (code, error.code) == (grpc.StatusCode.FAILED_PRECONDITION, pb.Error.QUOTA_EXCEEDED)
    assert not error.retryable
    assert error.message.endswith("delete streams to free up quota; nothing was stored")
    return error.message


@pytest.mark.loop("asyncio")
async def test_enforces_stream_quota() -> None:
    async with grpc_node(authenticator=make_authenticator()) as server:
        for path in ("a", "b"):
            await server.stub.Create(create_request(path), metadata=auth_metadata())
        assert "the owner has 2 of 2 streams" in await quota_error(
            server.stub.Create(create_request("c"), metadata=auth_metadata())
        )
        assert (await server.stub.Create(create_request("a"), metadata=auth_metadata())).existed
        await server.stub.Create(create_request("c"), metadata=auth_metadata(subject="other user"))
        await server.stub.Delete(pb.DeleteRequest(path="a"), metadata=auth_metadata())
        await server.stub.Create(create_request("d"), metadata=auth_metadata())
        assert usage_of(server) == OwnerUsage(2, 0)


@pytest.mark.loop("asyncio")
async def test_quota_on_bytes_also_bounds_empty_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rate_limit, "MIN_IMPLIED_STREAMS", 1)
    policy = POLICY + '\n[limits]\nstored-bytes = "12KiB"\n'
    async with grpc_node(authenticator=make_authenticator(policy)) as server:
        for path in ("a", "b", "c"):
            await server.stub.Create(create_request(path), metadata=auth_metadata())
        message = await quota_error(server.stub.Create(create_request("d"), metadata=auth_metadata()))
        assert "the owner has 3 of 3 streams" in message


@pytest.mark.loop("asyncio")
async def test_charges_bytes_to_owner_regardless_of_writer() -> None:
    async with grpc_node(authenticator=make_authenticator()) as server:
        await server.stub.Create(create_request("a", body=b"1234"), metadata=auth_metadata())
        other = auth_metadata(subject="other user")
        await server.stub.Append(append_request("a", b"567890"), metadata=other)
        message = await quota_error(server.stub.Append(append_request("a", b"x"), metadata=other))
        assert "storage quota exceeded: the stream's owner uses 10 of 10 bytes" in message
        assert "10 of 10 bytes" in await quota_error(server.stub.Create(create_request("b"), metadata=auth_metadata()))
        await server.stub.Append(pb.AppendRequest(path="a", close=True), metadata=auth_metadata())
        assert usage_of(server) == OwnerUsage(1, 10)


@pytest.mark.loop("asyncio")
async def test_creator_owns_stream_unless_it_is_a_gateway() -> None:
    async with grpc_node(authenticator=make_authenticator()) as server:
        gateway = auth_metadata("all:* all:__ds/", "gateway")
        for number, (metadata, expected_owner) in enumerate([(auth_metadata(), OWNER), (gateway, None)]):
            await server.stub.Create(create_request(str(number)), metadata=metadata)
            view = server.world.driver.group.view
            ref = view.find(str(number))
            meta = view.meta(ref) if ref is not None else None
            assert meta is not None
            assert meta.owner == expected_owner


def quota_service(world: World, policy: str = QUOTA_POLICY) -> LocalStreamService:
    """Return a new stream service. Like another node's, it knows nothing of the writes in flight through others."""
    return LocalStreamService(
        world.driver.group,
        world.limits,
        policies=Policies({}),
        authenticator=make_authenticator(policy),
        validators=(),
        shards=SingleShardCalls(),
    )


async def test_internal_streams_are_charged_except_for_bookkeeping() -> None:
    streams = quota_service(await start_node())
    await streams.submit(replace(create("__ds/s"), owner=OWNER))
    command = append("__ds/s", b"more than ten bytes")
    with pytest.raises(OverQuota, match="storage quota exceeded"):
        await streams.submit(command)
    assert isinstance(await streams.submit(replace(command, exempt_bytes=len(command.body))), Appended)
    partly_exempt = replace(command, exempt_bytes=len(command.body) - 6)
    assert isinstance(await streams.submit(partly_exempt), Appended)
    with pytest.raises(OverQuota, match="uses 6 of 10 bytes"):
        await streams.submit(partly_exempt)
    assert isinstance(await streams.submit(replace(command, close=True)), Appended)


@pytest.mark.parametrize("earlier_owner", ["no stream", None, "durable-streams other"])
async def test_quota_holds_for_append_while_create_is_in_flight(earlier_owner: str | None) -> None:
    world = await start_node()
    if earlier_owner != "no stream":
        await quota_service(world).submit(replace(create("s"), owner=earlier_owner))
    quota_service(world).submit(Delete("s"))
    quota_service(world).submit(replace(create("s"), owner=OWNER, body=b"123456"))
    too_large, fitting = (quota_service(world).submit(append("s", body)) for body in (b"abcde", b"7890"))
    with pytest.raises(OverQuota, match="uses 6 of 10 bytes"):
        await too_large
    await fitting
    assert await content(world, "s") == b"1234567890"


async def test_quota_holds_for_concurrent_writes_through_several_nodes() -> None:
    world = await start_node()
    await quota_service(world).submit(replace(create("s"), owner=OWNER))
    writes = [quota_service(world).submit(replace(create(path), owner=OWNER)) for path in "abc"]
    writes += [quota_service(world).submit(append("s", b"1234")) for _ in range(4)]
    for write in writes:
        with contextlib.suppress(OverQuota):
            await write
    assert world.driver.group.view.usage(OWNER) == OwnerUsage(2, 8)


async def test_repeated_create_is_charged_if_stream_is_deleted_in_flight() -> None:
    world = await start_node()
    streams = quota_service(world)
    command = replace(create("s"), owner=OWNER)
    await streams.submit(command)
    streams.submit(Delete("s"))
    with pytest.raises(OverQuota, match="storage quota exceeded"):
        await streams.submit(replace(command, body=b"more than ten bytes"))


async def test_delete_in_flight_frees_quota_for_later_write() -> None:
    world = await start_node()
    streams = quota_service(world)
    await streams.submit(replace(create("old"), owner=OWNER, body=b"1234567890"))
    streams.submit(Delete("old"))
    await streams.submit(replace(create("new"), owner=OWNER, body=b"abcdefghij"))
    assert await content(world, "new") == b"abcdefghij"


async def test_changed_quota_applies_to_existing_stream() -> None:
    world = await start_node()
    await quota_service(world).submit(replace(create("s"), owner=OWNER))
    raised = quota_service(world, POLICY + "\n[limits]\nstored-bytes = 100\n")
    assert isinstance(await raised.submit(append("s", bytes(100))), Appended)


async def test_producer_state_counts_toward_quota() -> None:
    world = await start_node()
    streams = quota_service(world, POLICY + "\n[limits]\nstored-bytes = 133\n")
    await streams.submit(replace(create("s"), owner=OWNER))

    async def produce(producer_id: str, seq: int) -> Appended:
        outcome = await streams.submit(replace(append("s"), producer=Producer(producer_id, 0, seq)))
        assert isinstance(outcome, Appended)
        return outcome

    await produce("a", 0)
    await produce("b", 0)
    with pytest.raises(OverQuota, match="uses 132 of 133 bytes"):
        await produce("c", 0)
    await produce("a", 1)
    assert (await produce("a", 1)).duplicate, "a retry needs no quota"
    await streams.submit(Delete("s"))
    assert world.driver.group.view.usage(OWNER) == OwnerUsage(0, 0)


async def test_exceeded_quota_returns_http_413() -> None:
    server = await start_authenticated_app(QUOTA_POLICY)
    claims = {"sub": "me"}
    text = "\ncontent-type: text/plain\n\n"
    assert (await server.request(f"PUT /v1/stream/a{text}1234567890", "all:*", **claims)).status == 201
    for request in (f"POST /v1/stream/a{text}x", f"PUT /v1/stream/b{text}"):
        response = await server.request(request, "all:*", **claims)
        assert (response.status, response.header(b"retry-after")) == (413, None)
        assert b'"code":"quota_exceeded"' in response.body


@pytest.mark.loop("asyncio")
async def test_in_flight_writes_count_toward_quota() -> None:
    async with grpc_node(authenticator=make_authenticator()) as server:
        call = server.stub.Write(metadata=auth_metadata())
        await call.write(
            pb.WriteRequestBatch(
                requests=[pb.WriteRequest(request_id=n, create=create_request(str(n))) for n in range(50)]
            )
        )
        responses = await read_responses(call, 50)
        assert sum(response.HasField("create") for response in responses.values()) == 2
        assert usage_of(server) == OwnerUsage(2, 0)
        codes = {response.error.code for response in responses.values() if response.HasField("error")}
        assert codes == {pb.Error.QUOTA_EXCEEDED}
        retries = [pb.WriteRequest(request_id=n, create=create_request(str(n % 2))) for n in range(50, 100)]
        await call.write(pb.WriteRequestBatch(requests=retries))
        assert all(response.HasField("create") for response in (await read_responses(call, 50)).values()), (
            "these streams exist"
        )
        call.cancel()


async def test_write_over_quota_is_not_replicated() -> None:
    world = await start_node()
    streams = quota_service(world)
    group = world.driver.group
    await streams.submit(replace(create("s"), owner=OWNER, body=b"1234567890"))
    with mock.patch.object(type(group), "propose", side_effect=AssertionError("proposed")):
        for write in (streams.submit(append("s")), streams.submit(replace(create("t"), owner=OWNER))):
            with pytest.raises(OverQuota, match="uses 10 of 10 bytes"):
                await write


async def test_quota_freed_before_read_barrier_admits_writes_in_order() -> None:
    world = await start_node()
    streams = quota_service(world)
    await streams.submit(replace(create("old"), owner=OWNER, body=b"123456789"))
    await streams.submit(replace(create("s"), owner=OWNER))
    caught_up = asyncio.Event()

    async def lagging_lookup(_: str) -> None:
        await caught_up.wait()

    with mock.patch.object(streams.expiry, "lookup", lagging_lookup):
        writes = [streams.submit(append("s", body)) for body in (b"too large", b"!")]
        await quota_service(world).submit(Delete("old"))
        caught_up.set()
        for write in writes:
            await write
    assert await content(world, "s") == b"too large!"


@pytest.mark.loop("asyncio")
async def test_charges_streams_and_forks_to_the_tenant_in_their_path() -> None:
    policy = QUOTA_POLICY + "[tenants]\nstreams = 1\noverrides.big = { streams = 3 }"
    async with grpc_node(authenticator=make_authenticator(policy)) as server:
        backend = auth_metadata()
        gateway = auth_metadata("all:* all:__ds/", "gateway")
        for path in ("tenants/me/a", "tenants/big/a", "tenants/big/b"):
            await server.stub.Create(create_request(path, body=b"123"), metadata=backend)
        await server.stub.Create(create_request("tenants/big/c", fork={"source": "tenants/me/a"}), metadata=backend)
        for creator in (backend, gateway):
            assert "1 of 1" in await quota_error(server.stub.Create(create_request("tenants/me/b"), metadata=creator))
        call = server.stub.Append(append_request("tenants/big/a", b"45"), metadata=backend)
        assert "9 of 10 bytes" in await quota_error(call)
        assert usage_of(server, "tenant me") == OwnerUsage(1, 3)
        assert usage_of(server) == OwnerUsage(0, 0)


@pytest.mark.parametrize(
    ("table", "path", "owner"),
    [
        ("", "tenants/a/s", OWNER),
        ("[tenants]", "tenants/a/b/s", "tenant a"),
        ("[tenants]", f"tenants/{OWNER}/s", f"tenant {OWNER}"),
        ("[tenants]", Document("tenants", "a/notes").log_path, "tenant a"),
        ("[tenants]", "tenants/a", OWNER),
        ("[tenants]", "mine/tenants/a/s", OWNER),
        ("[tenants]", Document("mine", "tenants/a/notes").log_path, OWNER),
    ],
)
async def test_records_tenant_even_without_quotas(table: str, path: str, owner: str) -> None:
    world = await start_node()
    await quota_service(world, f"{POLICY}\n{table}").submit(replace(create(path), owner=OWNER))
    assert world.driver.group.view.list_usage("", 10) == [(owner, OwnerUsage(1, 0))]
