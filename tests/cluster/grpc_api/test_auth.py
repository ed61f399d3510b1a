"""Authentication and authorization on the gRPC listener."""

import asyncio
import codecs
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from grpc.aio import AioRpcError
from grpc_health.v1.health_pb2 import HealthCheckRequest
from grpc_health.v1.health_pb2_grpc import HealthStub

from durable_streams_client import Tls, tokens
from durable_streams_client.admin.client import Admin
from durable_streams_client.client import Client
from durable_streams_client.errors import AdminError, AuthenticationError, PermissionDeniedError
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.auth.jwks import JwksCache
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.net.tls import Purpose, TlsReloader
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.auth.factories import POLICY, SIGNING_KEY
from tests.cluster.grpc_api.harness import ANY_PORT, grpc_node
from tests.support.certificates import CertificateAuthority
from tests.support.virtual_time_node import append, create

START = "-1"


async def fail_fetch(_: str) -> bytes:
    raise OSError("unexpected JWKS fetch")


def make_authenticator() -> Authenticator:
    return Authenticator(parse(POLICY), JwksCache(fail_fetch, SystemClock()), SystemClock(), Supervisor(Metrics()))


def token_metadata(*allow: str, ttl_s: float = 60) -> tuple[tuple[str, str], ...]:
    # Without a subject, tokens that are minted in different seconds belong to different principals.
    token = tokens.mint(SIGNING_KEY, allow=allow, ttl_s=ttl_s, subject="caller")
    return (("authorization", f"Bearer {token}"),)


CALLS: dict[str, tuple[Callable[[Any], Any], Any]] = {
    "create:b": (lambda stub: stub.Create, pb.CreateRequest(path="b", content_type="text/plain")),
    "append:a": (lambda stub: stub.Append, pb.AppendRequest(path="a", content_type="text/plain", body=b"x")),
    "read:a": (lambda stub: stub.Read, pb.ReadRequest(path="a", offset=START)),
    "read:a ": (lambda stub: stub.Head, pb.HeadRequest(path="a")),
    "list:*": (lambda stub: stub.List, pb.ListRequest()),
    "delete:a": (lambda stub: stub.Delete, pb.DeleteRequest(path="a")),
}


async def test_each_rpc_requires_its_scope() -> None:
    async with grpc_node(authenticator=make_authenticator()) as node:
        await node.world.streams.submit(create("a"))
        for scope, (get_method, request) in CALLS.items():
            for metadata, code in (((), "UNAUTHENTICATED"), (token_metadata("append:other"), "PERMISSION_DENIED")):
                with pytest.raises(AioRpcError) as raised:
                    await get_method(node.stub)(request, metadata=metadata)
                assert raised.value.code().name == code
            await get_method(node.stub)(request, metadata=token_metadata(scope.strip()))


async def test_each_live_read_of_a_call_requires_its_scope() -> None:
    token = tokens.mint(SIGNING_KEY, read="a")
    async with (
        grpc_node(authenticator=make_authenticator()) as node,
        Client(node.target, token=lambda: token) as client,
    ):
        for path in "ab":
            await node.world.streams.submit(create(path))
        allowed = client.session.transport.follow("a", START, 0)
        await anext(allowed)
        with pytest.raises(PermissionDeniedError, match="required scope: read:b"):
            await anext(client.session.transport.follow("b", START, 0))
        await node.world.streams.submit(append("a", b"x"))
        assert (await anext(allowed)).data == b"x"
        token = tokens.mint(SIGNING_KEY, read="b")
        assert (await anext(client.session.transport.follow("b", START, 0))).up_to_date, "it must use the new token"


async def test_fork_requires_read_scope_on_source() -> None:
    async with grpc_node(authenticator=make_authenticator()) as node:
        await node.world.streams.submit(create("a"))
        request = pb.CreateRequest(path="b", fork=pb.Fork(source="a"))
        with pytest.raises(AioRpcError, match="required scope: read:a"):
            await node.stub.Create(request, metadata=token_metadata("create:b"))
        await node.stub.Create(request, metadata=token_metadata("create:b", "read:a"))


async def test_enabling_compaction_requires_delete_scope() -> None:
    async with grpc_node(authenticator=make_authenticator()) as node:
        await node.world.streams.submit(create("a"))
        request = pb.ReplaceMetadataRequest(path="a", metadata=' { "compact-state" : true }')
        with pytest.raises(AioRpcError, match="required scope: delete:a"):
            await node.stub.ReplaceMetadata(request, metadata=token_metadata("append:a"))
        await node.stub.ReplaceMetadata(request, metadata=token_metadata("append+delete:a"))


async def test_internal_streams_require_explicit_scope() -> None:
    async with grpc_node(authenticator=make_authenticator()) as node:
        request = pb.CreateRequest(path="__ds/proxy/1", content_type="text/plain")
        with pytest.raises(AioRpcError, match="required scope: create:__ds/proxy/1"):
            await node.stub.Create(request, metadata=token_metadata("all:*"))
        await node.stub.Create(request, metadata=token_metadata("all:__ds/"))


@pytest.mark.slow
async def test_client_refreshes_token_before_expiry() -> None:
    """The client reopens its long-lived calls with the new token, and no request is rejected."""
    minted: list[str] = []

    def fresh() -> str:
        minted.append(tokens.mint(SIGNING_KEY, all="*", ttl_s=0.5))
        return minted[-1]

    async with grpc_node(authenticator=make_authenticator()) as node, Client(node.target, token=fresh) as client:
        stream = client.stream("s", content_type="text/plain")
        await stream.create()
        seen = 0
        async with stream.producer() as producer, stream.consume() as pages:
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


async def test_client_raises_on_untrusted_token_or_missing_scope() -> None:
    authenticator = make_authenticator()
    async with grpc_node(authenticator=authenticator) as node:
        async with Client(node.target, token=tokens.mint(SIGNING_KEY, all="*")) as client:
            stream = client.stream("s", content_type="text/plain")
            await stream.create()
            await stream.append(b"x")
            authenticator.set_policy(parse(""))
            with pytest.raises(AuthenticationError, match="issuer is not trusted"):
                await stream.append(b"x")
            authenticator.set_policy(parse(POLICY))
            await stream.append(b"x")
        async with Client(node.target, token=tokens.mint(SIGNING_KEY, read="s")) as client:
            assert b"".join((await client.stream("s").read()).bodies) == b"xx"
            with pytest.raises(PermissionDeniedError, match="required scope: append:s"):
                await client.stream("s", content_type="text/plain").append(b"x")


async def test_client_survives_signing_key_rotation() -> None:
    """This includes requests sent on the old call before the client learns that it is draining."""
    authenticator = make_authenticator()
    new_key = SIGNING_KEY[::-1]
    signing_keys = [SIGNING_KEY]

    def current() -> str:
        return tokens.mint(signing_keys[0], all="*")

    async with grpc_node(authenticator=authenticator) as node, Client(node.target, token=current) as client:
        stream = client.stream("s", content_type="text/plain")
        await stream.create()
        await stream.append(b"x")
        signing_keys[0] = new_key
        authenticator.set_policy(parse(POLICY.replace(SIGNING_KEY, new_key)))
        await stream.append(b"x")


async def test_repeated_policy_reloads_lose_no_appends() -> None:
    """These appends are never retried, so a request that a draining call leaves unanswered would fail."""
    authenticator = make_authenticator()
    async with (
        grpc_node(authenticator=authenticator) as node,
        Client(node.target, token=tokens.mint(SIGNING_KEY, all="*")) as client,
    ):
        stream = client.stream("s", content_type="text/plain")
        await stream.create()
        is_reloading = True

        async def append() -> int:
            count = 0
            while is_reloading:
                await stream.append(b"x")
                count += 1
            return count

        append_tasks = [asyncio.create_task(append()) for _ in range(20)]
        for _ in range(100):
            authenticator.set_policy(parse(POLICY))
            await asyncio.sleep(0.01)
        is_reloading = False
        count = sum(await asyncio.gather(*append_tasks))
        assert len(b"".join((await stream.read()).bodies)) == count


async def test_admin_rpcs_require_admin_scope(tmp_path: Path) -> None:
    office = CertificateAuthority(tmp_path)
    tls = Tls(str(office.ca))
    async with grpc_node(authenticator=make_authenticator(), certificates=TlsReloader(office.files("node"))) as node:
        with pytest.raises(AdminError, match="lacks the required scope: admin"):
            await Admin([node.target], 5, tokens.mint(SIGNING_KEY, all="*"), tls).status()
        with pytest.raises(AdminError, match="no token was sent; required scope: admin"):
            await Admin([node.target], 5, None, tls).status()
        with pytest.raises(AdminError, match="has not joined a cluster yet"):
            await Admin([node.target], 5, tokens.mint(SIGNING_KEY, allow=["admin"]), tls).status()
        async with Client(node.target, token=tokens.mint(SIGNING_KEY, all="*"), tls=tls) as client:
            await client.stream("s", content_type="text/plain").create()


async def test_serves_tls_on_two_addresses_without_an_auth_file(tmp_path: Path) -> None:
    office = CertificateAuthority(tmp_path)
    certificates = TlsReloader(office.files("node"))
    async with (
        grpc_node(certificates=certificates, shared_address=ANY_PORT) as node,
        Client(node.target, tls=Tls(str(office.ca))) as client,
    ):
        await client.stream("s", content_type="text/plain").create()


@pytest.mark.parametrize("is_intermediate", [False, True])
async def test_client_certificate_authenticates_without_token(tmp_path: Path, *, is_intermediate: bool) -> None:
    parent = CertificateAuthority(tmp_path, "root") if is_intermediate else None
    office = CertificateAuthority(tmp_path, parent=parent)
    office.ca.write_bytes("# Zürich\n".encode() + office.ca.read_bytes())
    certificates = TlsReloader(office.files("node", verify_peers=True))
    worker = office.files("worker.test")
    async with grpc_node(authenticator=make_authenticator(), certificates=certificates) as node:
        await node.world.streams.submit(create("jobs/1"))
        async with Client(node.target, tls=Tls(str(office.ca), worker.certificate, worker.key)) as client:
            await client.stream("jobs/1", content_type="text/plain").append(b"x")
            with pytest.raises(PermissionDeniedError):
                await client.stream("jobs/1").read()


@pytest.mark.parametrize("change", ["byte order marks", "unsupported key"])
async def test_removal_of_client_ca_takes_effect(tmp_path: Path, change: str) -> None:
    """Regression: gRPC could not load the new files, and kept the previous CA bundle."""
    office = CertificateAuthority(tmp_path)
    removed = CertificateAuthority(tmp_path, "removed")
    remaining = office.ca.read_bytes()
    office.ca.write_bytes(remaining + removed.ca.read_bytes())
    files = office.files("node", verify_peers=True)
    certificates = TlsReloader(files, Purpose.HTTP_AND_GRPC)

    async def call(target: str, issuer: CertificateAuthority) -> None:
        pair = issuer.issue("worker")
        credentials = grpc.ssl_channel_credentials(remaining, pair.key, pair.certificate)
        async with grpc.aio.secure_channel(target, credentials) as channel:
            await HealthStub(channel).Check(HealthCheckRequest())

    async with grpc_node(certificates=certificates) as node:
        await call(node.target, removed)
        office.ca.write_bytes(remaining)
        if change == "unsupported key":
            office.write("node", office.issue("node", key=ec.generate_private_key(ec.BrainpoolP256R1())))
        else:
            for path in (office.ca, Path(files.certificate)):
                path.write_bytes(codecs.BOM_UTF8 + path.read_bytes())
        await certificates.reload()
        await call(node.target, office)
        with pytest.raises(grpc.aio.AioRpcError):
            await call(node.target, removed)
