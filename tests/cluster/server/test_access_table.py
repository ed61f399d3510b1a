"""Every HTTP route and RPC against every access check, on a node and through a standalone gateway.

To cover a new route or RPC, add a row to ``HTTP`` or ``RPCS``. The first word of a row's key names the route or RPC.
``test_endpoint_coverage`` fails until it has one, and the abuse test attacks it with the row's request.
To let gateways call a new method on their control link, add it to ``GATEWAY_METHODS``.
"""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any
from uuid import uuid4

import grpc
import pytest
from google.protobuf import descriptor_pool
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest
from grpc_reflection.v1alpha.reflection_pb2_grpc import ServerReflectionStub

from durable_streams_client import tokens
from durable_streams_cluster.api.shards import Method
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import Forbidden
from durable_streams_cluster.config.node import Addresses, Config
from durable_streams_cluster.features.revocation import logout
from durable_streams_cluster.grpc_api import control_admin
from durable_streams_cluster.routing.client_link import ClientLink
from durable_streams_cluster.routing.messages import ANY_SHARD, Call, Head, encode
from durable_streams_cluster.server.node import open_node
from durable_streams_cluster.streams.offsets import START
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_proto.v1.peer_pb2 import MemberChangeRequest
from durable_streams_proto.v1.streams_pb2 import TopologyRequest
from durable_streams_proto.v1.streams_pb2_grpc import StreamsStub
from tests.cluster.auth.factories import SIGNING_KEY
from tests.cluster.grpc_api.test_link import GATEWAY_SCOPES, IgnoringObserver, dialer_for
from tests.cluster.server.access_harness import (
    ALL_SCOPES,
    BINARY,
    MAX_BYTES,
    OK,
    Deployment,
    Tenant,
    auth_file,
    running_deployment,
)
from tests.cluster.server.test_gateway_backup import LISTENERS, security_of
from tests.support.server_process import LOOPBACK, free_ports

pytestmark = pytest.mark.slow

Action = Callable[[Tenant], Awaitable[str]]

# The checks that apply only to some rows. Authentication, revocation, permissions and the request rate apply to all.
BYTE_RATE = "byte rate"
LIVE_READS = "live reads"
STREAM_QUOTA = "streams"
BYTE_QUOTA = "stored bytes"
POLICY = "policy"
APPENDS = (BYTE_RATE, BYTE_QUOTA, POLICY)
CREATES = (*APPENDS, STREAM_QUOTA)
UNAUTHENTICATED = ("401", "UNAUTHENTICATED")
FORBIDDEN = ("403", "PERMISSION_DENIED")
FENCED = ("409", "SUBSCRIPTION")
OVER_QUOTA = ("413", "QUOTA_EXCEEDED")
OVERLOADED = ("429", "OVERLOADED")
FULL = ("413", "STREAM_FULL", "too-large")


@pytest.fixture(autouse=True)
def skip_logout_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Save the second for which each permitted logout waits."""
    monkeypatch.setattr(logout, "MAX_WAIT_S", 0)


@dataclass(frozen=True)
class Row:
    """One request and the checks that it is subject to.

    Attributes:
        send: Sends the request.
        scopes: The required scopes, separated by spaces. None means that the route is public and reveals no user data.
        checks: The additional checks.
        setup: Creates what the request refers to.
        allowed: The result if every check passes.
    """

    send: Action
    scopes: str | None
    checks: Collection[str] = ()
    setup: Action | None = None
    allowed: str = OK

    @property
    def uses_lease(self) -> bool:
        """Whether the request needs a worker's lease, which ends when its holder loses access."""
        return self.setup is claimed

    def denials(self, usual: Collection[str]) -> Collection[str]:
        """Return the possible results after the principal has lost access."""
        return (*usual, *FENCED) if self.uses_lease else usual


STREAM = "/v1/stream/{t}/s"
DOCUMENT = "/v1/yjs/{t}/docs/d"
AWARENESS = f"{DOCUMENT}?awareness=a"
SUBSCRIPTION = "/v1/stream/__ds/subscriptions/{t}"
SUBSCRIBE = "read subscribe"
SEQUENCES = count(1)
METADATA_HEADER = {"stream-metadata": '{"a":1}'}
HOLDER_HEADERS = {"producer-id": "p", "producer-epoch": "0"}
ACQUIRE_HEADERS = {"stream-lease": "acquire", "stream-lease-duration": "600", **HOLDER_HEADERS}


def http(line: str, **body: Any) -> Action:
    return lambda tenant: tenant.http(line, **body)


def rpc(name: str, **fields: Any) -> Action:
    return lambda tenant: tenant.rpc(name, **fields)


def signed(method: str, query: str = "") -> Action:
    return lambda t: t.http(f"{method} {t.response_url}{t.credential_suffix}{query}", {"authorization": "none"})


def unsigned(method: str) -> Action:
    return lambda t: t.http(f"{method} {t.response_url.partition('?')[0]}")


def worker(operation: str) -> Action:
    return lambda t: t.http(
        f"POST {SUBSCRIPTION}/{operation}",
        {"authorization": t.bearer(t.lease["token"])},
        json={"wake_id": t.lease["wake_id"], "generation": t.lease["generation"]},
    )


async def json_stream(t: Tenant) -> str:
    return await t.http("PUT /v1/stream/{t}/json", {"content-type": "application/json"})


async def leased(t: Tenant) -> str:
    return await t.http(f"PATCH {STREAM}", ACQUIRE_HEADERS, content=t.payload)


async def document(t: Tenant) -> str:
    return await t.http(f"PUT {DOCUMENT}", content=t.update)


async def awareness(t: Tenant) -> str:
    await document(t)
    return await t.http(f"POST {AWARENESS}", content=b"here")


async def proxied(t: Tenant) -> str:
    return await t.proxy("POST /v1/proxy", t.upstream_headers)


async def subscription(t: Tenant) -> str:
    spec = {"type": "pull-wake", "streams": [t.stream], "wake_stream": f"{t.name}/json"}
    return await t.http(f"PUT {SUBSCRIPTION}", json=spec)


async def pending(t: Tenant) -> str:
    await json_stream(t)
    assert await subscription(t) == OK
    return await t.http(f"POST {STREAM}", content=b"work")


def exchange_fields(_: Tenant) -> dict[str, Any]:
    return {"worker": "w", "claim_id": "c", "sequence": next(SEQUENCES), "take": 1}


async def claimed(t: Tenant) -> str:
    await pending(t)
    t.lease = (await t.send(f"POST {SUBSCRIPTION}/claim", json={"worker": "w"})).raise_for_status().json()
    return OK


async def failing(t: Tenant) -> str:
    await claimed(t)
    (stream,) = t.lease["streams"]
    ack = {"path": t.stream, "offset": stream["acked_offset"], "checkpoint": {"checksum": 1, "error": "failed"}}
    headers = {"authorization": f"Bearer {t.lease['token']}"}
    return await t.http(f"POST {SUBSCRIPTION}/ack", headers, json={**t.lease, "acks": [ack]})


def fork_headers(t: Tenant) -> dict[str, str]:
    return {"stream-forked-from": f"/v1/stream/{t.stream}"}


def multiplexed(field: str, url: str) -> Action:
    """Return an action whose result is that of the only entry of a multiplexed read."""
    return lambda t: t.multiplex({field: [{"url": url.format(t=t.name)}]})


HTTP: Mapping[str, Row] = {
    "stream.create": Row(lambda t: t.http(f"PUT {STREAM}2", content=t.payload), "create", CREATES),
    "stream.create fork": Row(
        lambda t: t.http(f"PUT {STREAM}2", fork_headers(t), content=t.payload), "create read", CREATES
    ),
    "stream.append": Row(lambda t: t.http(f"POST {STREAM}", content=t.payload), "append", APPENDS),
    "stream.read": Row(http(f"GET {STREAM}"), "read"),
    "stream.read long-poll": Row(http(f"GET {STREAM}?offset=-1&live=long-poll"), "read", [LIVE_READS]),
    "stream.read sse": Row(http(f"GET {STREAM}?offset=-1&live=sse"), "read", [LIVE_READS]),
    "stream.head": Row(http(f"HEAD {STREAM}"), "read"),
    "stream.trim": Row(lambda t: t.http(f"PATCH {STREAM}", {"stream-trim-before": str(START)}), "delete"),
    "stream.replace_metadata": Row(
        lambda t: t.http(f"PATCH {STREAM}", METADATA_HEADER), "append", [BYTE_RATE, BYTE_QUOTA]
    ),
    "stream.set_lifetime": Row(lambda t: t.http(f"PATCH {STREAM}", {"stream-ttl": "3600"}), "delete"),
    "stream.set_lifetime metadata": Row(
        lambda t: t.http(f"PATCH {STREAM}", {"stream-ttl": "none", **METADATA_HEADER}),
        "delete append",
        [BYTE_RATE, BYTE_QUOTA],
    ),
    "stream.renew_lease acquire": Row(leased, "append", [BYTE_RATE, BYTE_QUOTA]),
    "stream.renew_lease heartbeat": Row(
        lambda t: t.http(f"PATCH {STREAM}", {"stream-lease": "renew", **HOLDER_HEADERS}), "append", setup=leased
    ),
    "stream.delete": Row(http(f"DELETE {STREAM}"), "delete"),
    "prefix.measure": Row(http("GET /v1/stream/__ds/prefix?prefix={t}/"), "list"),
    "prefix.delete": Row(http("DELETE /v1/stream/__ds/prefix?prefix={t}/"), "list delete"),
    "stream.list": Row(http("GET /v1/stream/?prefix={t}/"), "list"),
    "stream.multiplex": Row(multiplexed("streams", "{t}/s"), "read", [LIVE_READS]),
    "stream.multiplex prefix": Row(multiplexed("prefixes", "{t}/"), "list", [LIVE_READS]),
    "stream.multiplex yjs": Row(multiplexed("streams", "../yjs/{t}/docs/d"), "read", [LIVE_READS], document),
    "stream.multiplex awareness": Row(
        multiplexed("streams", "../yjs/{t}/docs/d?awareness=a"), "read", [LIVE_READS], awareness
    ),
    "view.appends": Row(http("GET /v1/stream/{t}/json?view=appends"), "read", setup=json_stream),
    "view.batch": Row(http("GET /v1/stream/{t}/json?view=batch"), "read", setup=json_stream),
    "view.state": Row(http("GET /v1/stream/{t}/json?view=state"), "read", setup=json_stream),
    "yjs.document.put": Row(document, "create", CREATES),
    "yjs.document.post": Row(lambda t: t.http(f"POST {DOCUMENT}", content=t.update), "append", APPENDS, document),
    "yjs.document.get": Row(http(f"GET {DOCUMENT}?offset=-1"), "read", setup=document),
    "yjs.document.get live": Row(http(f"GET {DOCUMENT}?offset=-1&live=true"), "read", [LIVE_READS], document),
    "yjs.document.get redirect": Row(http(f"GET {DOCUMENT}?offset=snapshot"), "read", setup=document),
    "yjs.document.get snapshot": Row(
        http(f"GET {DOCUMENT}?offset={0:016}_{0:016}_snapshot"), "read", setup=document, allowed="404"
    ),
    "yjs.document.head": Row(http(f"HEAD {DOCUMENT}"), "read", setup=document),
    "yjs.document.delete": Row(http(f"DELETE {DOCUMENT}"), "delete", setup=document),
    "yjs.awareness.put": Row(http(f"PUT {AWARENESS}"), "create", [STREAM_QUOTA, BYTE_QUOTA], document),
    "yjs.awareness.post": Row(http(f"POST {AWARENESS}", content=b"here"), "read", [BYTE_RATE], document),
    "yjs.awareness.get": Row(http(f"GET {AWARENESS}&offset=-1"), "read", setup=awareness),
    "yjs.awareness.get sse": Row(http(f"GET {AWARENESS}&offset=-1&live=sse"), "read", [LIVE_READS], awareness),
    "yjs.awareness.head": Row(http(f"HEAD {DOCUMENT}?awareness=default"), "read", setup=document),
    "yjs.awareness.delete": Row(http(f"DELETE {DOCUMENT}?awareness=default"), "delete", setup=document),
    "proxy.create": Row(proxied, "proxy", CREATES),
    "proxy.create named": Row(
        lambda t: t.proxy("POST /v1/proxy", {**t.upstream_headers, "durable-request": uuid4().hex}), "proxy", CREATES
    ),
    "proxy.passthrough": Row(
        lambda t: t.proxy("POST /x/echo/", {"proxy-authorization": t.bearer()}), "proxy", (*CREATES, LIVE_READS)
    ),
    "proxy.read": Row(unsigned("GET"), "proxy", setup=proxied),
    "proxy.head": Row(unsigned("HEAD"), "proxy", setup=proxied),
    "proxy.delete": Row(unsigned("DELETE"), "proxy", setup=proxied),
    "proxy.read_signed": Row(signed("GET"), "proxy", setup=proxied),
    "proxy.read_signed sse": Row(signed("GET", "&offset=-1&live=sse"), "proxy", [LIVE_READS], proxied),
    "proxy.abort_named": Row(
        lambda t: t.http("PATCH /v1/proxy?action=abort", headers={"durable-request": "a"}), "proxy"
    ),
    "proxy.abort": Row(signed("PATCH", "&action=abort"), "proxy", setup=proxied),
    "subscription.create": Row(subscription, f"{SUBSCRIBE} append", [BYTE_RATE, STREAM_QUOTA, BYTE_QUOTA], json_stream),
    "subscription.list": Row(http("GET /v1/stream/__ds/subscriptions"), "subscribe"),
    "subscription.read": Row(http(f"GET {SUBSCRIPTION}"), SUBSCRIBE, setup=pending),
    "subscription.delete": Row(http(f"DELETE {SUBSCRIPTION}"), SUBSCRIBE, setup=pending),
    "subscription.link": Row(
        lambda t: t.http(f"POST {SUBSCRIPTION}/streams", json={"streams": [f"{t.name}/other"]}),
        SUBSCRIBE,
        [BYTE_RATE, BYTE_QUOTA],
        pending,
    ),
    "subscription.unlink": Row(http(f"DELETE {SUBSCRIPTION}/streams/{{t}}/other"), SUBSCRIBE, setup=pending),
    "subscription.skip": Row(
        lambda t: t.http(f"POST {SUBSCRIPTION}/skip", json={"stream": t.stream}), SUBSCRIBE, setup=failing
    ),
    "subscription.share": Row(http(f"POST {SUBSCRIPTION}/share"), SUBSCRIBE, setup=pending),
    "subscription.exchange": Row(
        lambda t: t.http(f"POST {SUBSCRIPTION}/exchange", json=exchange_fields(t)), SUBSCRIBE, setup=pending
    ),
    "subscription.claim": Row(http(f"POST {SUBSCRIPTION}/claim", json={"worker": "w"}), SUBSCRIBE, setup=pending),
    "subscription.ack": Row(worker("ack"), SUBSCRIBE, setup=claimed),
    "subscription.release": Row(worker("release"), SUBSCRIBE, setup=claimed),
    "subscription.keys": Row(http("GET /v1/stream/__ds/jwks.json"), None),
    "tokens.revoke": Row(http("POST /v1/stream/__ds/revoke-tokens", json={"subject": "ann"}), "admin", [BYTE_RATE]),
    "whoami": Row(http("GET /v1/whoami"), ""),
    "admin.status": Row(http("GET /v1/admin/status"), "admin"),
    "admin.usage": Row(http("GET /v1/admin/usage"), "admin"),
    # The node has no peers.
    "admin.transfer_leadership": Row(
        lambda t: t.http("POST /v1/admin/transfer-leadership", {"content-type": "application/json"}, json={"to": "n9"}),
        "admin",
        allowed="409",
    ),
}


def create_fields(t: Tenant) -> dict[str, Any]:
    return {"path": f"{t.stream}2", "content_type": BINARY, "body": t.payload}


def append_fields(t: Tenant) -> dict[str, Any]:
    return {"path": t.stream, "content_type": BINARY, "body": t.payload}


def metadata_fields(t: Tenant) -> dict[str, Any]:
    return {"path": t.stream, "metadata": '{"a":1}'}


def heartbeat_fields(t: Tenant) -> dict[str, Any]:
    return {"path": t.stream, "holder": {"producer_id": "p"}}


def acquire_fields(t: Tenant) -> dict[str, Any]:
    return {**heartbeat_fields(t), "duration_ms": 600_000, "final_message": t.payload, "content_type": BINARY}


def write(operation: str, fields: Callable[[Tenant], dict[str, Any]]) -> Action:
    return lambda t: t.rpc("Streams.Write", requests=[{"request_id": 1, operation: fields(t)}])


def on_stream(method: str) -> Action:
    return lambda t: t.rpc(f"Streams.{method}", path=t.stream)


def on_subscription(method: str, fields: Callable[[Tenant], dict[str, Any]] = lambda _: {}) -> Action:
    return lambda t: t.rpc(f"Subscriptions.{method}", subscription_id=t.name, **fields(t))


def on_lease(method: str) -> Action:
    return lambda t: t.rpc(
        f"Subscriptions.{method}",
        lease={"subscription_id": t.name, **{key: t.lease[key] for key in ("wake_id", "generation", "token")}},
    )


def spec_fields(t: Tenant) -> dict[str, Any]:
    return {"spec": {"type": "SUBSCRIPTION_TYPE_PULL_WAKE", "streams": [t.stream], "wake_stream": f"{t.name}/json"}}


def other_paths(t: Tenant) -> dict[str, Any]:
    return {"paths": [f"{t.name}/other"]}


RPCS: Mapping[str, Row] = {
    "Streams.Create": Row(lambda t: t.rpc("Streams.Create", **create_fields(t)), "create", CREATES),
    "Streams.Create fork": Row(
        lambda t: t.rpc("Streams.Create", **create_fields(t), fork={"source": t.stream}), "create read", CREATES
    ),
    "Streams.Append": Row(lambda t: t.rpc("Streams.Append", **append_fields(t)), "append", APPENDS),
    "Streams.Delete": Row(on_stream("Delete"), "delete"),
    "Streams.Write create": Row(write("create", create_fields), "create", CREATES),
    "Streams.Write append": Row(write("append", append_fields), "append", APPENDS),
    "Streams.Write delete": Row(write("delete", lambda t: {"path": t.stream}), "delete"),
    "Streams.Write replace_metadata": Row(
        write("replace_metadata", metadata_fields), "append", [BYTE_RATE, BYTE_QUOTA]
    ),
    "Streams.Write trim": Row(write("trim", lambda t: {"path": t.stream, "offset": str(START)}), "delete"),
    "Streams.Trim": Row(lambda t: t.rpc("Streams.Trim", path=t.stream, offset=str(START)), "delete"),
    "Streams.ReplaceMetadata": Row(
        lambda t: t.rpc("Streams.ReplaceMetadata", **metadata_fields(t)), "append", [BYTE_RATE, BYTE_QUOTA]
    ),
    "Streams.Write set_lifetime": Row(write("set_lifetime", lambda t: {"path": t.stream, "ttl_s": 3600}), "delete"),
    "Streams.SetLifetime": Row(lambda t: t.rpc("Streams.SetLifetime", path=t.stream, ttl_s=3600), "delete"),
    "Streams.SetLifetime metadata": Row(
        lambda t: t.rpc("Streams.SetLifetime", never=True, **metadata_fields(t)),
        "delete append",
        [BYTE_RATE, BYTE_QUOTA],
    ),
    "Streams.Write renew_lease": Row(write("renew_lease", acquire_fields), "append", [BYTE_RATE, BYTE_QUOTA]),
    "Streams.Write heartbeat": Row(write("renew_lease", heartbeat_fields), "append", setup=leased),
    "Streams.RenewLease acquire": Row(
        lambda t: t.rpc("Streams.RenewLease", **acquire_fields(t)), "append", [BYTE_RATE, BYTE_QUOTA]
    ),
    "Streams.RenewLease heartbeat": Row(
        lambda t: t.rpc("Streams.RenewLease", **heartbeat_fields(t)), "append", setup=leased
    ),
    "Streams.Head": Row(on_stream("Head"), "read"),
    "Streams.Read": Row(on_stream("Read"), "read"),
    "Streams.Follow": Row(
        lambda t: t.rpc("Streams.Follow", requests=[{"read_id": 1, "start": {"path": t.stream}}]), "read", [LIVE_READS]
    ),
    "Streams.MeasurePrefix": Row(lambda t: t.rpc("Streams.MeasurePrefix", prefix=f"{t.name}/"), "list"),
    "Streams.DeletePrefix": Row(lambda t: t.rpc("Streams.DeletePrefix", prefix=f"{t.name}/"), "list delete"),
    "Streams.List": Row(lambda t: t.rpc("Streams.List", prefix=f"{t.name}/"), "list"),
    "Streams.WatchPrefix": Row(lambda t: t.rpc("Streams.WatchPrefix", prefix=f"{t.name}/"), "list", [LIVE_READS]),
    "Streams.WatchTopology": Row(rpc("Streams.WatchTopology"), ""),
    "Streams.Link": Row(rpc("Streams.Link"), "", allowed="PERMISSION_DENIED"),
    "Tokens.Revoke": Row(rpc("Tokens.Revoke", subject="ann"), "admin", [BYTE_RATE]),
    "Admin.Status": Row(rpc("Admin.Status"), "admin"),
    "Admin.Usage": Row(rpc("Admin.Usage"), "admin"),
    "Admin.Diagnose": Row(rpc("Admin.Diagnose"), "admin"),
    "Admin.ChangeMembership": Row(rpc("Admin.ChangeMembership", remove="n9"), "admin"),
    "Admin.Hold": Row(rpc("Admin.Hold", shard=1), "admin", allowed="BAD_REQUEST"),  # A hold would outlast the row.
    "Admin.Purge": Row(rpc("Admin.Purge"), "admin"),
    "Admin.SetWriteMode": Row(rpc("Admin.SetWriteMode", mode="writable"), "admin"),
    "Admin.ReleaseHold": Row(rpc("Admin.ReleaseHold"), "admin"),
    "Admin.Checkpoint": Row(rpc("Admin.Checkpoint"), "admin", allowed="UNAVAILABLE"),  # The node has no files.
    "Subscriptions.CreateSubscription": Row(
        on_subscription("CreateSubscription", spec_fields),
        f"{SUBSCRIBE} append",
        [BYTE_RATE, STREAM_QUOTA, BYTE_QUOTA],
        json_stream,
    ),
    "Subscriptions.ListSubscriptions": Row(rpc("Subscriptions.ListSubscriptions"), "subscribe"),
    "Subscriptions.GetSubscription": Row(on_subscription("GetSubscription"), SUBSCRIBE, setup=pending),
    "Subscriptions.DeleteSubscription": Row(on_subscription("DeleteSubscription"), SUBSCRIBE, setup=pending),
    "Subscriptions.LinkStreams": Row(
        on_subscription("LinkStreams", other_paths), SUBSCRIBE, [BYTE_RATE, BYTE_QUOTA], pending
    ),
    "Subscriptions.SkipMessage": Row(
        on_subscription("SkipMessage", lambda t: {"path": t.stream}), SUBSCRIBE, setup=failing
    ),
    "Subscriptions.UnlinkStreams": Row(on_subscription("UnlinkStreams", other_paths), SUBSCRIBE, setup=pending),
    "Subscriptions.ShareSubscription": Row(on_subscription("ShareSubscription"), SUBSCRIBE, setup=pending),
    "Subscriptions.Exchange": Row(on_subscription("Exchange", exchange_fields), SUBSCRIBE, setup=pending),
    "Subscriptions.Claim": Row(on_subscription("Claim", lambda _: {"worker": "w"}), SUBSCRIBE, setup=pending),
    "Subscriptions.Ack": Row(on_lease("Ack"), SUBSCRIBE, setup=claimed),
    "Subscriptions.Release": Row(on_lease("Release"), SUBSCRIBE, setup=claimed),
    "Subscriptions.ListSigningKeys": Row(rpc("Subscriptions.ListSigningKeys"), ""),
}
PUBLIC_SERVICES = {
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
}


async def served_rpcs(deployment: Deployment, server: str) -> set[str]:
    reflection: Any = ServerReflectionStub(deployment.channels[server])
    response = await reflection.ServerReflectionInfo(iter([ServerReflectionRequest(list_services="")])).read()
    names = {service.name for service in response.list_services_response.service} - PUBLIC_SERVICES
    services = map(descriptor_pool.Default().FindServiceByName, names)
    return {f"{service.name}.{method.name}" for service in services for method in service.methods}


async def find_violations(deployment: Deployment, server: str, table: Mapping[str, Row]) -> list[str]:
    """Send each row's request under each policy that must reject it, and finally under one that must allow it."""
    tenants: dict[str, Tenant] = {}
    violations: list[str] = []
    now_ms = SystemClock().monotonic_ms

    async def set_up(name: str, row: Row) -> None:
        tenants[name] = deployment.new_tenant(server)
        assert await tenants[name].http(f"PUT {STREAM}", content=b"data") == OK
        assert row.setup is None or await row.setup(tenants[name]) == OK, name

    async def check(
        label: str,
        policy: str,
        expected: Callable[[Row], Collection[str]],
        applies: Callable[[Row], bool] = lambda row: row.scopes is not None,
    ) -> None:
        async def check_row(name: str, row: Row) -> None:
            tenant = tenants[name]
            tenant.credential_suffix = "x" if label == "authentication" else ""
            tenant.payload = b"x" * (MAX_BYTES + 1 if label == POLICY else 7)
            if label == "request rate":
                # Exhaust only the allowance that the request must use.
                is_heartbeat = name.endswith(" heartbeat")
                (await deployment.rate_limiter(tenant)).charge(now_ms(), requests=10_000, is_heartbeat=is_heartbeat)
            elif label == BYTE_RATE:
                (await deployment.rate_limiter(tenant)).charge(now_ms(), append_bytes=10_000)
            with contextlib.ExitStack() as stack:
                if label == LIVE_READS:
                    stack.enter_context((await deployment.rate_limiter(tenant)).live_read())
                result = await row.send(tenant)
            if result not in expected(row):
                violations.append(f"{name}: {label}: got {result}")

        rows = [(name, row) for name, row in table.items() if applies(row)]
        deployment.set_policy(auth_file())
        await asyncio.gather(*(set_up(name, row) for name, row in rows if name not in tenants or row.uses_lease))
        deployment.set_policy(policy)
        await asyncio.gather(*(check_row(name, row) for name, row in rows))

    async def check_limit(label: str, limits: str, expected: Callable[[Row], Collection[str]]) -> None:
        await check(label, auth_file(limits=limits), expected, lambda row: label in row.checks)

    await check("authentication", auth_file(), lambda _: UNAUTHENTICATED)
    await check("revocation", auth_file(issuer_secret="r" * 32), lambda row: row.denials(UNAUTHENTICATED))
    for scope in ALL_SCOPES:
        policy = auth_file(other for other in ALL_SCOPES if other != scope)
        await check(
            f"without {scope}",
            policy,
            lambda row: row.denials(FORBIDDEN),
            lambda row, scope=scope: scope in (row.scopes or "").split(),  # type: ignore[misc]
        )
    await check("request rate", auth_file(limits="requests-per-second = 1"), lambda _: OVERLOADED)
    await check_limit(BYTE_RATE, "append-bytes-per-second = 1", lambda _: OVERLOADED)
    await check_limit(LIVE_READS, "live-reads = 1", lambda _: OVERLOADED)
    await check_limit(STREAM_QUOTA, "streams = 1", lambda _: OVER_QUOTA)
    await check_limit(BYTE_QUOTA, "stored-bytes = 1", lambda _: OVER_QUOTA)
    await check_limit(POLICY, "", lambda _: FULL)
    await check("allowed", auth_file(), lambda row: [row.allowed], lambda _: True)
    return violations


@pytest.mark.parametrize("server", ["node", "gateway"])
async def test_every_http_route_enforces_every_check(server: str, tmp_path: Path) -> None:
    async with running_deployment(tmp_path) as deployment:
        violations = await find_violations(deployment, server, HTTP)
    assert not violations, "\n".join(violations)


@pytest.mark.parametrize("server", ["node", "gateway"])
async def test_every_rpc_enforces_every_check(server: str, tmp_path: Path) -> None:
    table = {name: row for name, row in RPCS.items() if server == "node" or not name.startswith("Admin.")}
    async with running_deployment(tmp_path) as deployment:
        assert {name.split()[0] for name in table} == await served_rpcs(deployment, server)
        # A gateway serves these without listing the service.
        table |= {
            name: RPCS[name]
            for name in (
                "Admin.Status",
                "Admin.Usage",
                "Admin.Hold",
                "Admin.ReleaseHold",
                "Admin.Purge",
                "Admin.SetWriteMode",
                "Admin.Checkpoint",
            )
        }
        violations = await find_violations(deployment, server, table)
    assert not violations, "\n".join(violations)


# --- The calls on a gateway's links.

ADMIN_METHODS = {
    "admin.status",
    "admin.usage",
    "admin.transfer_leadership",
    "admin.hold",
    "admin.release_hold",
    "admin.purge",
    "admin.set_write_mode",
}
SUBSCRIPTION_OPERATIONS = (
    "create create-shared get activity list last-stream-id delete link unlink skip share exchange claim ack "
    "verify-token signing-keys"
)
GATEWAY_METHODS = {
    *ADMIN_METHODS,
    "broadcast.publish",
    "broadcast.listen",
    "console.list_appends",
    *(f"subscriptions.{operation}" for operation in SUBSCRIPTION_OPERATIONS.split()),
}
UNDECODABLE = b"\xc1"


@asynccontextmanager
async def gateway_link(directory: Path, shard: int, scopes: list[str]) -> AsyncIterator[ClientLink]:
    """Yield a gateway's link to the node of shard 0 of two, which serves every call between shards."""
    path = directory / "auth.toml"
    peer = f"{LOOPBACK}:{free_ports(1)[0]}"
    path.write_text(f'[signing]\nkeys = ["{SIGNING_KEY}"]')
    flags = {**LISTENERS, "peer": peer, "data-dir": str(directory / "data"), "auth-file": str(path)}
    flags |= {"shards": "2", "shard": "0", "directory": peer}
    node = await open_node(Config.load(flags, {}, None), security_of(path), Metrics())
    ready = list[Addresses]()
    flags |= {"peer": f"{LOOPBACK}:0", "shard": "1", "data-dir": str(directory / "other")}
    other = await open_node(Config.load(flags, {}, None), security_of(path), Metrics())
    try:
        await asyncio.gather(node.start(ready.append), other.start(lambda _: None))
        target = str(ready[0].grpc)
        token = tokens.mint(SIGNING_KEY, allow=scopes)
        async with grpc.aio.insecure_channel(target) as channel:
            reports = StreamsStub(channel).WatchTopology(
                TopologyRequest(), metadata=[("authorization", f"Bearer {token}")]
            )
            deployment = await anext(report.deployment async for report in reports if report.deployment)
        async with dialer_for(target, token, deployment) as dial:
            link = ClientLink(await dial(shard, target), target, shard, "the node", IgnoringObserver())
            await link.start()
            yield link
            link.close("the test has ended")
    finally:
        await other.stop()
        await node.stop()


async def call(link: ClientLink, method: str, body: bytes, *, is_streaming: bool = False) -> object:
    return await link.request(lambda new: Call(new, method, body, is_streaming))


@pytest.mark.parametrize(("shard", "expected"), [(ANY_SHARD, GATEWAY_METHODS), (0, set())])
async def test_gateway_may_call_only_the_listed_methods(shard: int, expected: set[str], tmp_path: Path) -> None:
    modules = [module for name, module in sys.modules.items() if name.startswith("durable_streams_cluster.")]
    declared = {each.name for module in modules for each in vars(module).values() if type(each) is Method}
    assert declared > {*GATEWAY_METHODS, "forks.pin", "recovery.restore_pins", "directory.register", "backup.hold"}
    reached = set()
    async with gateway_link(tmp_path, shard, [*GATEWAY_SCOPES, "admin"]) as link:
        for method in declared:
            for is_streaming in (False, True):
                with pytest.raises(BadRequest) as raised:
                    await call(link, method, UNDECODABLE, is_streaming=is_streaming)
                if raised.value.field != "method":  # The node has accepted the method, and rejected its request.
                    reached.add(method)
    assert reached == expected


async def test_admin_calls_need_the_admin_scope_of_the_gateway(tmp_path: Path) -> None:
    async with gateway_link(tmp_path, ANY_SHARD, GATEWAY_SCOPES) as link:
        for method in ADMIN_METHODS:
            with pytest.raises(Forbidden, match="scope: admin"):
                await call(link, method, encode(b""))


async def test_control_link_changes_no_members_and_reads_no_streams(tmp_path: Path) -> None:
    async with gateway_link(tmp_path, ANY_SHARD, [*GATEWAY_SCOPES, "admin"]) as link:
        removal = MemberChangeRequest(remove="n1", shard=0).SerializeToString()
        with pytest.raises(BadRequest, match="must be a leadership transfer"):
            await call(link, control_admin.TRANSFER.name, encode(removal))
        with pytest.raises(BadRequest, match="not a valid HoldRequest"):
            await call(link, control_admin.HOLD.name, encode(b"\xff"))
        with pytest.raises(BadRequest, match="carries only calls"):
            await link.request(lambda new: Head(new, "s"))
