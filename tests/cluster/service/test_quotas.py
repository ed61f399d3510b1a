"""Per-owner quotas over HTTP and gRPC. Retries, closes and deletes are never rejected."""

import grpc
import pytest
from msgspec.structs import replace

from durable_streams_cluster.auth.authenticator import Guard
from durable_streams_cluster.auth.jwks import Keys
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.streams.usage import Account
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.auth.factories import POLICY, looped, minted
from tests.cluster.grpc_api.harness import Served, error_of, replies, served
from tests.cluster.http_api.test_auth import guarded
from tests.support.virtual_time_node import append, create, simulate

LIMITED = POLICY + "\n[limits]\nstreams = 2\nstored-bytes = 10\n"
ME = "durable-streams me"


def knows() -> Guard:
    async def nothing(_: str) -> bytes:
        raise OSError("unexpected JWKS fetch")

    return Guard(parse(LIMITED), Keys(nothing, SystemClock()), SystemClock())


def me(scope: str = "all:*", subject: str = "me") -> tuple[tuple[str, str], ...]:
    return (("authorization", f"Bearer {minted(scope, sub=subject, exp=4_000_000_000)}"),)


def made(path: str, **more: object) -> pb.CreateRequest:
    return pb.CreateRequest(path=path, content_type="text/plain", **more)  # type: ignore[arg-type]


def appended(path: str, body: bytes, **more: object) -> pb.AppendRequest:
    return pb.AppendRequest(path=path, content_type="text/plain", body=body, **more)  # type: ignore[arg-type]


def account(it: Served, owner: str = ME) -> Account:
    return it.world.driver.group.view.account(owner)


async def refused(call: object) -> str:
    code, error = await error_of(call)
    assert (code, error.code) == (grpc.StatusCode.RESOURCE_EXHAUSTED, pb.Error.OVERLOADED)
    assert error.retry_after_ms == 60_000
    assert error.message.endswith("delete streams to free up quota; nothing was stored")
    return error.message


@looped
async def test_so_many_streams() -> None:
    async with served(guard=knows()) as it:
        for path in ("a", "b"):
            await it.stub.Create(made(path), metadata=me())
        assert "the owner has 2 of 2 streams" in await refused(it.stub.Create(made("c"), metadata=me()))
        assert (await it.stub.Create(made("a"), metadata=me())).existed
        await it.stub.Create(made("c"), metadata=me(subject="other user"))
        await it.stub.Delete(pb.DeleteRequest(path="a"), metadata=me())
        await it.stub.Create(made("d"), metadata=me())
        assert account(it) == Account(2, 0)


@looped
async def test_so_many_bytes_whoever_writes_them() -> None:
    async with served(guard=knows()) as it:
        await it.stub.Create(made("a", body=b"1234"), metadata=me())
        batch = pb.Producer(id="p")
        other = me(subject="other user")
        await it.stub.Append(appended("a", b"567890", producer=batch), metadata=other)
        why = await refused(it.stub.Append(appended("a", b"x"), metadata=other))
        assert "storage quota exceeded: the stream's owner uses 10 of 10 bytes" in why
        assert (await it.stub.Append(appended("a", b"567890", producer=batch), metadata=other)).duplicate
        assert "10 of 10 bytes" in await refused(it.stub.Create(made("b"), metadata=me()))
        await it.stub.Append(pb.AppendRequest(path="a", close=True), metadata=me())
        assert account(it) == Account(1, 10)


@looped
async def test_a_gateway_says_for_whom_it_asks() -> None:
    async with served(guard=knows()) as it:
        gateway = me("all:* all:__ds/", "gateway")
        for number, (shown, owner, whose) in enumerate(
            [(gateway, "i alice", "i alice"), (me(), "i alice", ME), (gateway, "", None)]
        ):
            await it.stub.Create(made(str(number), owner=owner), metadata=shown)
            view = it.world.driver.group.view
            ref = view.find(str(number))
            meta = view.meta(ref) if ref is not None else None
            assert meta is not None
            assert meta.owner == whose
        code, error = await error_of(it.stub.Create(made("x", owner="x" * 2001), metadata=gateway))
        assert (code, error.field) == (grpc.StatusCode.INVALID_ARGUMENT, "owner")


@looped
async def test_what_a_gateway_keeps_goes_on_to_its_end() -> None:
    async with served(guard=knows()) as it:
        streams, mine = it.world.streams, replace(create("__ds/proxy/1"), owner=ME)
        await streams.create(mine)
        await streams.append(append("__ds/proxy/1", b"more than ten bytes"))
        await streams.append(append("__ds/proxy/1", b"and more"))
        with pytest.raises(Overloaded):
            await streams.create(replace(mine, path="__ds/proxy/2"))


def test_over_http() -> None:
    async def main() -> None:
        it = await guarded(LIMITED)
        shown = {"sub": "me"}
        text = "\ncontent-type: text/plain\n\n"
        assert (await it.ask(f"PUT /v1/stream/a{text}1234567890", "all:*", **shown)).status == 201
        for request in (f"POST /v1/stream/a{text}x", f"PUT /v1/stream/b{text}"):
            answer = await it.ask(request, "all:*", **shown)
            assert (answer.status, answer.header(b"retry-after")) == (429, b"60")

    simulate(main)


@looped
async def test_what_is_under_way_counts() -> None:
    async with served(guard=knows()) as it:
        call = it.stub.Write(metadata=me())
        await call.write(
            pb.WriteRequestBatch(requests=[pb.WriteRequest(request_id=n, create=made(str(n))) for n in range(50)])
        )
        answered = await replies(call, 50)
        assert sum(each.HasField("create") for each in answered.values()) == 2
        assert account(it) == Account(2, 0)
        refusals = {each.error.retry_after_ms for each in answered.values() if each.HasField("error")}
        assert refusals == {1_000}, "the retry delay is short while the writes are still in flight"
        again = [pb.WriteRequest(request_id=n, create=made(str(n % 2))) for n in range(50, 100)]
        await call.write(pb.WriteRequestBatch(requests=again))
        assert all(each.HasField("create") for each in (await replies(call, 50)).values()), "these streams exist"
        call.cancel()
