"""Authentication and authorization on the gRPC listener."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from grpc.aio import AioRpcError

from durable_streams_client import Tls, tokens
from durable_streams_client.admin.client import Admin
from durable_streams_client.client import Client
from durable_streams_client.errors import AdminError, AuthenticationError, PermissionDeniedError
from durable_streams_cluster.auth.authenticator import Guard
from durable_streams_cluster.auth.jwks import Keys
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.net.tls import Certificates
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.auth.factories import POLICY, SIGNING, looped
from tests.cluster.grpc_api.harness import served
from tests.support.certificates import Office
from tests.support.virtual_time_node import create

START = "-1"


async def nothing(_: str) -> bytes:
    raise OSError("unexpected JWKS fetch")


def guard() -> Guard:
    return Guard(parse(POLICY), Keys(nothing, SystemClock()), SystemClock())


def token(*allow: str, ttl_s: float = 60) -> tuple[tuple[str, str], ...]:
    return (("authorization", f"Bearer {tokens.mint(SIGNING, allow=allow, ttl_s=ttl_s)}"),)


CALLS: dict[str, tuple[Callable[[Any], Any], Any]] = {
    "create:b": (lambda stub: stub.Create, pb.CreateRequest(path="b", content_type="text/plain")),
    "append:a": (lambda stub: stub.Append, pb.AppendRequest(path="a", content_type="text/plain", body=b"x")),
    "read:a": (lambda stub: stub.Read, pb.ReadRequest(path="a", offset=START)),
    "read:a ": (lambda stub: stub.Head, pb.HeadRequest(path="a")),
    "list:*": (lambda stub: stub.List, pb.ListRequest()),
    "delete:a": (lambda stub: stub.Delete, pb.DeleteRequest(path="a")),
}


@looped
async def test_each_call_takes_its_grant() -> None:
    async with served(guard=guard()) as it:
        await it.world.streams.create(create("a"))
        for grant, (of, request) in CALLS.items():
            for shown, code in (((), "UNAUTHENTICATED"), (token("append:other"), "PERMISSION_DENIED")):
                with pytest.raises(AioRpcError) as refused:
                    await of(it.stub)(request, metadata=shown)
                assert refused.value.code().name == code
            await of(it.stub)(request, metadata=token(grant.strip()))


@looped
async def test_a_fork_takes_that_its_source_may_be_read() -> None:
    async with served(guard=guard()) as it:
        await it.world.streams.create(create("a"))
        request = pb.CreateRequest(path="b", fork=pb.Fork(source="a"))
        with pytest.raises(AioRpcError, match="required scope: read:a"):
            await it.stub.Create(request, metadata=token("create:b"))
        await it.stub.Create(request, metadata=token("create:b", "read:a"))


@looped
async def test_what_gateways_keep_for_themselves_takes_a_grant_of_its_own() -> None:
    async with served(guard=guard()) as it:
        request = pb.CreateRequest(path="__ds/proxy/1", content_type="text/plain")
        with pytest.raises(AioRpcError, match="required scope: create:__ds/proxy/1"):
            await it.stub.Create(request, metadata=token("all:*"))
        await it.stub.Create(request, metadata=token("all:__ds/"))


@pytest.mark.slow
@looped
async def test_a_client_gets_a_new_token_before_the_old_one_ends() -> None:
    """The client reopens its long-lived calls with the new token, and no request is rejected."""
    minted: list[str] = []

    def fresh() -> str:
        minted.append(tokens.mint(SIGNING, allow=["all:*"], ttl_s=0.5))
        return minted[-1]

    async with served(guard=guard()) as it, Client(it.target, token=fresh) as client:
        stream = client.stream("s", content_type="text/plain")
        await stream.create()
        seen = 0
        async with stream.producer() as producer, stream.follow() as pages:
            for number in range(30):
                await producer.append(b"%d," % number)
                await asyncio.sleep(0.1)
            await producer.flush()
            async for page in pages:
                seen += len(page.bodies)
                if b"29," in page.bodies[-1]:
                    break
        assert len(set(minted)) >= 3, "each token expires within 1.5 s, and the calls lasted more than 3 s"
        assert b"".join((await stream.read()).bodies) == b"".join(b"%d," % number for number in range(30))


@looped
async def test_a_client_whose_token_is_not_believed_any_more_is_told() -> None:
    known = guard()
    async with served(guard=known) as it:
        async with Client(it.target, token=tokens.mint(SIGNING, allow=["all:*"])) as client:
            stream = client.stream("s", content_type="text/plain")
            await stream.create()
            await stream.append(b"x")
            known.adopt(parse(""))
            with pytest.raises(AuthenticationError, match="issuer is not trusted"):
                await stream.append(b"x")
            known.adopt(parse(POLICY))
            await stream.append(b"x")
        async with Client(it.target, token=tokens.mint(SIGNING, read="s")) as client:
            assert b"".join((await client.stream("s").read()).bodies) == b"xx"
            with pytest.raises(PermissionDeniedError, match="required scope: append:s"):
                await client.stream("s", content_type="text/plain").append(b"x")


@looped
async def test_a_client_whose_key_is_withdrawn_goes_on_with_its_new_one() -> None:
    """This includes requests sent on the old call before the client learns that it is draining."""
    known, new = guard(), SIGNING[::-1]
    signing = [SIGNING]

    def current() -> str:
        return tokens.mint(signing[0], allow=["all:*"])

    async with served(guard=known) as it, Client(it.target, token=current) as client:
        stream = client.stream("s", content_type="text/plain")
        await stream.create()
        await stream.append(b"x")
        signing[0] = new
        known.adopt(parse(POLICY.replace(SIGNING, new)))
        await stream.append(b"x")


@looped
async def test_rules_that_change_again_and_again_harm_no_append() -> None:
    """These appends are never retried, so a request that a draining call leaves unanswered would fail."""
    known = guard()
    async with served(guard=known) as it, Client(it.target, token=tokens.mint(SIGNING, allow=["all:*"])) as client:
        stream = client.stream("s", content_type="text/plain")
        await stream.create()
        changing = True

        async def append() -> int:
            count = 0
            while changing:
                await stream.append(b"x")
                count += 1
            return count

        appending = [asyncio.create_task(append()) for _ in range(20)]
        for _ in range(100):
            known.adopt(parse(POLICY))
            await asyncio.sleep(0.01)
        changing = False
        count = sum(await asyncio.gather(*appending))
        assert len(b"".join((await stream.read()).bodies)) == count


@looped
async def test_operators_are_known_and_probes_need_not_be(tmp_path: Path) -> None:
    office = Office(tmp_path)
    tls = Tls(str(office.ca))
    async with served(guard=guard(), certificates=Certificates(office.files("node"))) as it:
        with pytest.raises(AdminError, match="lacks the required scope: admin"):
            await Admin([it.target], 5, tokens.mint(SIGNING, allow=["all:*"]), tls).status()
        with pytest.raises(AdminError, match="no token was sent; required scope: admin"):
            await Admin([it.target], 5, None, tls).status()
        with pytest.raises(AdminError, match="has not joined a cluster yet"):
            await Admin([it.target], 5, tokens.mint(SIGNING, allow=["admin"]), tls).status()
        async with Client(it.target, token=tokens.mint(SIGNING, allow=["all:*"]), tls=tls) as client:
            await client.stream("s", content_type="text/plain").create()


@looped
async def test_who_shows_a_certificate_needs_no_token(tmp_path: Path) -> None:
    office = Office(tmp_path)
    certificates = Certificates(office.files("node", asks=True))
    worker = office.files("worker.test")
    async with served(guard=guard(), certificates=certificates) as it:
        await it.world.streams.create(create("jobs/1"))
        async with Client(it.target, tls=Tls(str(office.ca), worker.certificate, worker.key)) as client:
            await client.stream("jobs/1", content_type="text/plain").append(b"x")
            with pytest.raises(PermissionDeniedError):
                await client.stream("jobs/1").read()
