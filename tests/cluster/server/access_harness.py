"""An in-process node and gateway with every feature enabled, and the tenants that send the access table's requests."""

import asyncio
import contextlib
import itertools
import json
from collections.abc import AsyncIterator, Iterable, Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import httpx
import jwt
from aiohttp import web
from google.protobuf import descriptor_pool
from google.protobuf.message_factory import GetMessageClass

from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_cluster.auth.authenticator import Authenticator, Credentials
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.auth.rate_limit import RateLimiter
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Addresses, Config
from durable_streams_cluster.grpc_api.runner import ERROR_TRAILER
from durable_streams_cluster.http_api.app import HttpApp
from durable_streams_cluster.server.gateway import Gateway
from durable_streams_cluster.server.node import open_node
from durable_streams_cluster.server.security import Security
from durable_streams_cluster.storage.kv import Kv
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.support.multiplex import URL as MULTIPLEX_URL
from tests.support.server_process import LOOPBACK

ISSUER_SECRET = "s" * 32
GATEWAY_TOKEN = "the-gateway-token"
MAX_BYTES = 2000
"""The ``max-bytes`` prefix policy of every path."""
TIMEOUT_S = 60
BINARY = "application/octet-stream"
OPERATIONS = ("create", "append", "read", "delete", "list", "subscribe")
ALL_SCOPES = (*OPERATIONS, "proxy", "admin")
OK = "OK"


def auth_file(scopes: Iterable[str] = ALL_SCOPES, limits: str = "", issuer_secret: str = ISSUER_SECRET) -> str:
    """Return an auth file that grants each tenant ``scopes``. An operation applies only to the tenant's own paths."""
    allow = [f"{scope}:{root}{{sub}}/" if scope in OPERATIONS else scope for scope in scopes for root in ("", "yjs/")]
    return f"""
        [[token]]
        name = "gateway"
        sha256 = "{sha256(GATEWAY_TOKEN.encode()).hexdigest()}"
        allow = ["all:*", "all:__ds/", "admin"]
        [anonymous]
        allow = []
        [[issuer]]
        issuer = "test"
        audience = "streams"
        secret = "{issuer_secret}"
        allow = {[*allow, "read:unrelated"]}
        limits = {{{limits}}}
    """


class Endpoint(NamedTuple):
    """The clients that reach one server, and the upstream server to which it may proxy."""

    url: str
    http: httpx.AsyncClient
    channel: grpc.aio.Channel
    upstream_url: str


class Deployment:
    """The running servers. They share one authenticator, so a policy change reaches both at once."""

    def __init__(
        self,
        authenticator: Authenticator,
        apps: Mapping[str, HttpApp],
        node: Addresses,
        gateway: Addresses,
        upstream_url: str,
        *,
        store: Kv,
    ) -> None:
        self.store = store
        self.authenticator = authenticator
        self.apps = apps
        self.upstream_url = upstream_url
        self.urls = {"node": f"http://{node.http}", "gateway": f"http://{gateway.http}"}
        self.grpc_targets = {"node": str(node.grpc), "gateway": str(gateway.grpc)}
        self.http = httpx.AsyncClient(timeout=TIMEOUT_S, trust_env=False)
        self.channels = {
            name: grpc.aio.insecure_channel(str(addresses.grpc), [("grpc.enable_http_proxy", 0)])
            for name, addresses in (("node", node), ("gateway", gateway))
        }
        self._tenant_ids = itertools.count()

    def set_policy(self, text: str) -> None:
        self.authenticator.set_policy(parse(text))

    def new_tenant(self, server: str, prefix: str = "t") -> Tenant:
        endpoint = Endpoint(self.urls[server], self.http, self.channels[server], self.upstream_url)
        return Tenant(endpoint, f"{prefix}{next(self._tenant_ids)}")

    async def rate_limiter(self, tenant: Tenant) -> RateLimiter:
        limiter = (await self.authenticator.authenticate(Credentials(tenant.token))).rate_limiter
        assert limiter is not None
        return limiter


class Tenant:
    """A principal with its own streams. Its requests return ``OK``, an HTTP error status or a gRPC error code."""

    def __init__(self, endpoint: Endpoint, name: str) -> None:
        self._endpoint = endpoint
        self.name = name
        self.token = jwt.encode(
            {"iss": "test", "aud": "streams", "sub": name, "exp": 1 << 35}, jwt.Key.load(ISSUER_SECRET, "HS256")
        )
        self.stream = f"{name}/s"
        self.payload = b"payload"
        """The data that a request stores."""
        self.credential_suffix = ""
        """Appended to every token and signature, to make them invalid."""
        self.response_url = ""
        """The signed URL of a proxied response, without the origin."""
        self.lease: Mapping[str, Any] = {}

    def bearer(self, token: str | None = None) -> str:
        return f"Bearer {token or self.token}{self.credential_suffix}"

    @property
    def update(self) -> bytes:
        """A length-prefixed Yjs update that inserts ``payload`` into a text."""
        update = b"\x01\x01\x01\x00\x04\x01\x01t" + _varint(len(self.payload)) + self.payload + b"\x00"
        return _varint(len(update)) + update

    @property
    def upstream_headers(self) -> dict[str, str]:
        return {"upstream-url": self._endpoint.upstream_url, "upstream-method": "POST"}

    async def send(self, line: str, headers: Mapping[str, str] | None = None, **body: Any) -> httpx.Response:
        """Send ``METHOD URL``, in which ``{t}`` is the tenant's name. The body of an SSE response is not read."""
        method, target = line.format(t=self.name).split()
        all_headers = {"authorization": self.bearer(), "content-type": BINARY, **(headers or {})}
        async with self._endpoint.http.stream(
            method, self._endpoint.url + target, headers=all_headers, **body
        ) as response:
            if "live=sse" not in target:
                await response.aread()
        return response

    async def http(self, line: str, headers: Mapping[str, str] | None = None, **body: Any) -> str:
        response = await self.send(line, headers, **body)
        return OK if response.status_code < 400 else str(response.status_code)

    async def multiplex(self, body: object) -> str:
        """Return the result of a multiplexed read, or else that of its first event."""
        url = self._endpoint.url + MULTIPLEX_URL
        headers = {"authorization": self.bearer()}
        async with self._endpoint.http.stream("POST", url, headers=headers, json=body) as response:
            if response.is_error:
                await response.aread()
                return str(response.status_code)
            async with contextlib.aclosing(response.aiter_lines()) as lines:  # type: ignore[type-var]
                data = await anext(line async for line in lines if line.startswith("data:"))
        return str(json.loads(data.removeprefix("data:")).get("status", OK))

    async def proxy(self, line: str, headers: Mapping[str, str]) -> str:
        """Send ``payload`` to the upstream server, which echoes it. Report whether the response was recorded."""
        try:
            response = await self.send(line, headers, content=self.payload)
        except httpx.RemoteProtocolError:
            return "too-large"
        if response.status_code >= 400:
            return str(response.status_code)
        if "location" not in response.headers:
            return "not recorded"
        self.response_url = response.headers["location"].removeprefix(self._endpoint.url)
        offset = "-1"
        while "stream-closed" not in response.headers:
            response = (await self.send(f"GET {self.response_url}&live=long-poll&offset={offset}")).raise_for_status()
            offset = response.headers["stream-next-offset"]
        return OK if response.headers["upstream-outcome"] == "complete" else response.headers["upstream-outcome"]

    async def rpc(self, name: str, **fields: Any) -> str:
        """Call ``SERVICE.METHOD`` with one request, and return the result of the first response."""
        method = descriptor_pool.Default().FindMethodByName(f"durable_streams.v1.{name}")
        call: Any = self._endpoint.channel.unary_stream(
            f"/{method.containing_service.full_name}/{method.name}",
            response_deserializer=GetMessageClass(method.output_type).FromString,
        )(
            GetMessageClass(method.input_type)(**fields).SerializeToString(),
            metadata=(("authorization", self.bearer()), *([("ds-shard", "0")] if name == "Admin.Checkpoint" else [])),
            timeout=TIMEOUT_S,
        )
        try:
            response = await call.read()
        except grpc.aio.AioRpcError as error:
            trailer: Any = dict(error.trailing_metadata() or ()).get(ERROR_TRAILER)
            result = pb.Error.Code.Name(pb.Error.FromString(trailer).code) if trailer else error.code().name
            if result == "UNAVAILABLE":
                print(f"{name} is unavailable: {error.details()}")
            return result
        finally:
            call.cancel()
        if isinstance(response, pb.WriteResponseBatch | pb.FollowResponseBatch) and response.responses[0].HasField(
            "error"
        ):
            return pb.Error.Code.Name(response.responses[0].error.code)
        return OK


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)


@contextlib.asynccontextmanager
async def running_deployment(directory: Path) -> AsyncIterator[Deployment]:
    async def echo(request: web.BaseRequest) -> web.Response:
        response = web.Response(body=await request.read())
        response.enable_chunked_encoding()
        return response

    async with contextlib.AsyncExitStack() as stack:
        upstream = web.ServerRunner(web.Server(echo))
        await upstream.setup()
        stack.push_async_callback(upstream.cleanup)
        await web.TCPSite(upstream, LOOPBACK, 0).start()
        upstream_url = f"http://{LOOPBACK}:{upstream.addresses[0][1]}"

        path = directory / "auth.toml"
        clock = SystemClock()
        any_port = f"{LOOPBACK}:0"
        path.write_text(auth_file())
        security = Security(str(path), None, clock=clock, supervisor=Supervisor(Metrics()))
        flags = {"http": any_port, "grpc": any_port, "ops": any_port, "auth-file": str(path)}
        environ = {
            "DURABLE_STREAMS_PROXY_SECRET": "p" * 32,
            "DURABLE_STREAMS_PROXY_ALLOW": upstream_url,
            "DURABLE_STREAMS_PROXY_ROUTES": f"echo={upstream_url}",
        }
        node_environ = {**environ, "DURABLE_STREAMS_PREFIXES": f"* max-bytes={MAX_BYTES}"}
        node = await open_node(Config.load({**flags, "in-memory": "true"}, node_environ, None), security, Metrics())
        stack.push_async_callback(node.stop)
        ready: list[Addresses] = []
        await node.start(ready.append)

        target = str(ready[0].grpc)
        gateway = Gateway(
            config=GatewayConfig.load({**flags, "target": target}, environ, None),
            security=security,
            transport=GrpcTransport([target], GATEWAY_TOKEN),
            clock=clock,
            metrics=Metrics(),
        )
        stack.push_async_callback(gateway.stop)
        await asyncio.wait_for(gateway.start(ready.append), TIMEOUT_S)

        assert security.authenticator is not None
        assert node._services is not None
        apps = {"node": node._services.app, "gateway": gateway.app}
        deployment = Deployment(security.authenticator, apps, ready[0], ready[1], upstream_url, store=node._store)
        stack.push_async_callback(deployment.http.aclose)
        for channel in deployment.channels.values():
            stack.push_async_callback(channel.close)
        yield deployment
