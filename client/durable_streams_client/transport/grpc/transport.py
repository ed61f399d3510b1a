"""The gRPC transport: one channel per node, reads from the stream's shard, and writes through ``writer``."""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any

import grpc
from google.protobuf.message import Message

from durable_streams_client import errors
from durable_streams_client._internal import encoding
from durable_streams_client._internal.lengths import (
    MAX_FIELD_LENGTH,
)
from durable_streams_client._internal.retry import RequestKind
from durable_streams_client._internal.threads import call_in_thread
from durable_streams_client.transport.advice import find_advice
from durable_streams_client.transport.base import EmitEvent, OnChange
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.deployment import DEPLOYMENT_KEY, is_other_deployment
from durable_streams_client.transport.grpc import codec
from durable_streams_client.transport.grpc.discovery import NodeDiscovery
from durable_streams_client.transport.grpc.follower import Follower
from durable_streams_client.transport.grpc.liveness import (
    RESPONSE_BYTES_KEY,
    HeartbeatCall,
    SilenceTimer,
    deadline_exceeded,
    wait_behind_pages,
)
from durable_streams_client.transport.grpc.process import find_grpc_obstacle, prepare_grpc
from durable_streams_client.transport.grpc.routing import Endpoint, MetadataProvider, Routes, RoutingTable
from durable_streams_client.transport.grpc.subscriptions import GrpcSubscriptions
from durable_streams_client.transport.grpc.writer import HeartbeatWriter, Writer, WriterPool
from durable_streams_client.transport.live_read import LiveRead
from durable_streams_client.transport.retry_loop import RANDOM, retry_request
from durable_streams_client.transport.retry_warning import warn_of_interrupted_prefix
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import (
    START,
    UNBOUNDED,
    AppendRequest,
    AppendResult,
    Appends,
    CreateRequest,
    CreateResult,
    DeleteRequest,
    HeadResult,
    KnownStream,
    Listing,
    Offset,
    Page,
    PrefixListed,
    PrefixPage,
    PrefixUsage,
    ReadBounds,
    RenewLeaseRequest,
    ReplaceMetadataRequest,
    SetLifetimeRequest,
    StreamDeleted,
    Token,
    TrimRequest,
)
from durable_streams_common.grpc_wakeups import install_wakeup_drain
from durable_streams_common.user_agent import USER_AGENT
from durable_streams_proto.topology import pinned_id_of
from durable_streams_proto.v1 import streams_pb2 as pb
from durable_streams_proto.v1.admin_pb2 import CheckpointRequest, CheckpointResponse
from durable_streams_proto.v1.admin_pb2_grpc import AdminStub
from durable_streams_proto.v1.streams_pb2_grpc import StreamsStub, TokensStub

if TYPE_CHECKING:
    from durable_streams_proto.v1.streams_pb2_grpc import StreamsAsyncStub

ATTEMPT_TIMEOUT_S = 20.0
"""The timeout of one unary call. It exceeds the 15 seconds or so that a node may wait for a leader."""
MAX_QUEUED_S = 160.0
"""The longest wait for the response to a ``Read`` call on a congested link."""
MAX_TIMEOUT_RESTARTS = 3
"""The number of times that a read's timeout restarts on a congested link. A page then has its largest allowance."""
CONNECT_TIMEOUT_MS = 2000
"""The timeout of one TCP connection attempt."""
MAX_MESSAGE_BYTES = 65 * 1024 * 1024
"""The largest append that a server can be configured to accept, plus protocol overhead."""
MAX_WATCHES_PER_CHANNEL = 100
"""The lowest limit on the concurrent streams of a connection that is common in proxies (RFC 9113, section 6.5.2)."""

CHANNEL_OPTIONS = [
    ("grpc.primary_user_agent", USER_AGENT),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_metadata_size", 16 * 1024),
    # Detect a frozen node or a dead link within 20 seconds.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
    # Use a fixed flow-control window. The pings that size it dynamically wait behind data on a slow network, and their
    # timeout closes the connection even while data arrives. A keepalive ping is sent only after silence.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 1024 * 1024),
    # HTTP_PROXY and similar variables are meant for external traffic.
    ("grpc.enable_http_proxy", 0),
    # The SDK decides what is safe to retry. Neither gRPC nor a service config from DNS may override that.
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", CONNECT_TIMEOUT_MS),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # Resolve a name again soon after its address has failed. The default of 30 seconds outlasts writer leases.
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
]

_READ = f"/{pb.DESCRIPTOR.services_by_name['Streams'].full_name}/Read"
_HEALTH_CHECK = "/grpc.health.v1.Health/Check"


class GrpcTransport:
    """The gRPC implementation of ``Transport``."""

    watch_includes_data = False

    def __init__(
        self, targets: Sequence[str], token: Token | None = None, tls: Tls | None = None, *, reloads_tls: bool = True
    ) -> None:
        """Configure the transport. Channels are opened on first use.

        Args:
            targets: The ``HOST:PORT`` gRPC addresses of nodes. One is enough, but with several the client can start
                while a node is down.
            token: A bearer token, or a function that is called before each call to provide one.
            tls: The CA and client certificate, or None for plaintext.
            reloads_tls: Whether to reload the TLS files when a connection has failed. Pass False if you call
                ``replace_tls`` yourself.
        """
        self._credentials = create_metadata_provider(token)
        self._seeds = tuple(targets)
        self._tls = tls
        self._tls_files = tls.read() if tls is not None else None
        self._reloads_tls = reloads_tls and tls is not None
        self._tls_reload: asyncio.Task[None] | None = None
        self._table = RoutingTable(targets, RANDOM.randrange(len(targets)))
        self.pin = self._table.default.pin
        self._channels: dict[tuple[str, int], grpc.aio.Channel] = {}
        """The channels by target and number. Channel 0 carries all calls except ``WatchPrefix``."""
        self._watch_counts = Counter[tuple[str, int]]()
        """The number of open ``WatchPrefix`` calls on each channel."""
        self._retired_channels: list[grpc.aio.Channel] = []
        """Channels from before the last TLS reload. They may still carry calls."""
        self._stubs: dict[grpc.aio.Channel, StreamsAsyncStub] = {}
        self._writers = WriterPool(self._table, partial(self._create_writer, Writer))
        self._heartbeat_writers = WriterPool(self._table, partial(self._create_writer, HeartbeatWriter))
        self._follower = Follower(self._table, self._stub, self._metadata)
        self._discovery = NodeDiscovery(targets, self._table, self._stub, self._metadata, RANDOM.random)
        self._closed = asyncio.Event()
        self.subscriptions = GrpcSubscriptions(self._channel, self._invoke)

    def prepare(self) -> None:
        """Raise DurableStreamError if gRPC cannot work in this process."""
        if obstacle := find_grpc_obstacle():
            raise errors.DurableStreamError(
                f"{obstacle}. Next step: replace the gRPC address {self._seeds[0]} with the HTTP URL of a node or a "
                "gateway, such as http://HOST:4437, and install durable-streams-cluster[http]"
            )
        prepare_grpc()

    def expect_own_server(self) -> None:
        """Do nothing, because no other server implements this gRPC API."""

    def _metadata(self) -> tuple[tuple[str, str], ...]:
        deployment = self.pin.deployment
        return (*self._credentials(), (DEPLOYMENT_KEY, deployment)) if deployment else self._credentials()

    def shard_of(self, path: str) -> int:
        """Return the shard that stores the stream at ``path``, or 0 until a node has reported several shards."""
        return self._table.slots.shard_of(path)

    # ---------------------------------------------------------------------------------------------------------- writes

    def _create_writer(self, writer_type: type[Writer], routes: Routes) -> Writer:
        return writer_type(routes, self._stub, self._metadata, RANDOM.random)

    def begin_append(self, request: AppendRequest, timeout_s: float) -> asyncio.Future[AppendResult]:
        """Queue an append on the ``Write`` RPC."""
        return self._writers.writer_for(request.path).send(request, timeout_s)

    def create(self, request: CreateRequest, timeout_s: float) -> asyncio.Future[CreateResult]:
        """Queue a create on the ``Write`` RPC, in order with the stream's other writes."""
        return self._writers.writer_for(request.path).send(request, timeout_s)

    def delete(self, path: str, timeout_s: float) -> asyncio.Future[bool]:
        """Queue a delete on the ``Write`` RPC, in order with the stream's other writes."""
        return self._writers.writer_for(path).send(DeleteRequest(path), timeout_s)

    def trim(self, request: TrimRequest, timeout_s: float) -> asyncio.Future[Offset]:
        """Queue a trim on the ``Write`` RPC, in order with the stream's other writes."""
        return self._writers.writer_for(request.path).send(request, timeout_s)

    def replace_metadata(self, request: ReplaceMetadataRequest, timeout_s: float) -> asyncio.Future[str]:
        """Queue a metadata replacement on the ``Write`` RPC, in order with the stream's other writes."""
        return self._writers.writer_for(request.path).send(request, timeout_s)

    def set_lifetime(self, request: SetLifetimeRequest, timeout_s: float) -> asyncio.Future[str]:
        """Queue a change of lifetime on the ``Write`` RPC, in order with the stream's other writes."""
        return self._writers.writer_for(request.path).send(request, timeout_s)

    def renew_lease(self, request: RenewLeaseRequest, timeout_s: float) -> Awaitable[int]:
        """Queue a renewal on the ``Write`` RPC, in order. Heartbeats have a separate RPC."""
        writers = self._heartbeat_writers if request.is_heartbeat else self._writers
        return writers.writer_for(request.path).send(request, timeout_s)

    async def revoke_tokens(self, subject: str, issued_before_s: float, timeout_s: float) -> None:
        """Call ``Tokens.Revoke``."""
        request = pb.RevokeRequest(subject=subject, issued_before=issued_before_s)
        kind = RequestKind.DEDUPLICATED_WRITE
        await self._invoke(lambda target: TokensStub(self._channel(target)).Revoke, request, timeout_s, kind)

    # ----------------------------------------------------------------------------------------------------------- reads

    async def head(self, path: str, timeout_s: float) -> HeadResult:
        """Call ``Head``."""
        return codec.decode_head(
            await self._invoke(lambda target: self._stub(target).Head, pb.HeadRequest(path=path), timeout_s, path=path)
        )

    async def scan_prefix(self, prefix: str, after: str, timeout_s: float, *, delete: bool) -> PrefixPage:
        """Call ``MeasurePrefix`` or ``DeletePrefix``."""
        request = pb.PrefixRequest(prefix=prefix, after=after, all=not prefix)
        method, kind = ("DeletePrefix", RequestKind.WRITE) if delete else ("MeasurePrefix", RequestKind.READ)
        page = await self._invoke(lambda target: getattr(self._stub(target), method), request, timeout_s, kind)
        return [PrefixUsage(g.prefix, g.streams, g.size_bytes, g.forked_streams) for g in page.groups], page.next

    async def list_streams(
        self, prefix: str, after: str, limit: int, timeout_s: float, forks_of: str = "", *, descending: bool = False
    ) -> Listing:
        """Call ``List``."""
        request = pb.ListRequest(prefix=prefix, after=after, limit=limit, forks_of=forks_of, descending=descending)
        return codec.decode_list(await self._invoke(lambda target: self._stub(target).List, request, timeout_s))

    async def read(
        self, path: str, offset: Offset, max_bytes: int, timeout_s: float, bounds: ReadBounds = UNBOUNDED
    ) -> Page:
        """Call ``Read``. A slow page can use up the whole timeout, so the timeout restarts on a congested link."""
        request = pb.ReadRequest(
            path=path,
            offset=offset,
            max_bytes=max_bytes,
            tail=bounds.tail,
            since_ms=bounds.since_ms,
            limit=bounds.limit,
            before=bounds.before,
            tail_bytes=bounds.tail_bytes,
        )
        is_extensible = timeout_s >= ATTEMPT_TIMEOUT_S  # A caller who sets a short timeout prefers to fail.
        restarts_left = MAX_TIMEOUT_RESTARTS if is_extensible else 0

        def bind_read(target: str) -> Callable[..., Awaitable[pb.Page]]:
            read_page: Callable[..., Awaitable[pb.Page]] = self._stub(target).Read
            return partial(read_page, is_extensible=is_extensible)

        while True:
            try:
                page = await self._invoke(bind_read, request, timeout_s, path=path)
            except errors.UnavailableError:
                if not restarts_left or not self._table.default.has_congested_link(loop_time()):
                    raise
                restarts_left -= 1
            else:
                return codec.decode_page(page)

    async def read_appends(self, path: str, offset: Offset, limit: int, max_bytes: int, timeout_s: float) -> Appends:
        """Call ``Read``, which keeps the appends apart."""
        page = await self.read(path, offset, max_bytes, timeout_s, ReadBounds(limit=limit))
        return Appends(page, list(map(len, page.bodies)))

    def follow(self, path: str, offset: Offset, max_bytes: int, bounds: ReadBounds = UNBOUNDED) -> LiveRead:
        """Yield the pages of one read on the ``Follow`` RPC."""
        return self._follower.follow(path, offset, max_bytes, bounds)

    async def watch_prefix(
        self, prefix: str, offset: Offset, known: Mapping[str, KnownStream], emit: EmitEvent
    ) -> None:
        """Call ``WatchPrefix``."""
        streams = [pb.KnownStream(path=path, stream_id=stream.stream_id) for path, stream in known.items()]
        request = pb.WatchPrefixRequest(prefix=prefix, known=streams)
        await self._run_watch(request, lambda call: _emit_prefix_events(call, prefix, offset, emit))

    async def watch_changes(self, prefix: str, on_change: OnChange) -> None:
        """Call ``WatchPrefix`` with ``changes_only``."""
        request = pb.WatchPrefixRequest(prefix=prefix, changes_only=True)
        await self._run_watch(request, lambda call: _report_changes(call, prefix, on_change))

    async def _run_watch(
        self,
        request: pb.WatchPrefixRequest,
        receive: Callable[[AsyncIterable[pb.WatchPrefixResponse]], Awaitable[None]],
    ) -> None:
        codec.check_lengths(request)
        routes = self._table.default
        target = routes.choose(loop_time())
        try:
            with self._open_watch(target, request) as call:
                async with routes.interrupt_if_stale(target):
                    await receive(call)
        except grpc.aio.AioRpcError as error:
            failure = self._endpoint(target).decode_status(error)
            if isinstance(failure, errors.UnavailableError) or is_other_deployment(failure):
                routes.mark_failed(target, loop_time())
            raise failure from None
        except asyncio.CancelledError:
            if not self._closed.is_set():
                raise
            raise errors.ClientClosedError("this client was closed") from None
        routes.mark_failed(target, loop_time())

    @contextmanager
    def _open_watch(
        self, target: str, request: pb.WatchPrefixRequest
    ) -> Iterator[HeartbeatCall[pb.WatchPrefixResponse]]:
        """Start a ``WatchPrefix`` call on a channel that carries only such calls, and cancel it after the block.

        A client can have any number of watches. At a proxy's limit on streams, gRPC would queue all further calls.
        """
        number = next(each for each in count(1) if self._watch_counts[target, each] < MAX_WATCHES_PER_CHANNEL)
        start = partial(self._stub(target, number).WatchPrefix, request)
        call = HeartbeatCall[pb.WatchPrefixResponse](self._endpoint(target), start, self._metadata())
        self._watch_counts[target, number] += 1
        try:
            yield call
        finally:
            self._watch_counts[target, number] -= 1
            call.cancel()

    def link(self, target: str, shard: int) -> grpc.aio.StreamStreamCall[pb.LinkFrames, pb.LinkFrames]:
        """Start a ``Link`` call for a shard on one node. Only gateways use this."""
        return self._stub(target).Link(metadata=(*self._metadata(), ("ds-shard", str(shard))))

    async def watch_topology(self, target: str) -> AsyncGenerator[pb.TopologyResponse]:
        """Yield the topology that one node reports, until the call ends. Only gateways use this."""
        start = partial(self._stub(target).WatchTopology, pb.TopologyRequest())
        call = HeartbeatCall[pb.TopologyResponse](self._endpoint(target), start, self._metadata())
        try:
            async for report in call:
                if not self.pin.accept(pinned_id_of(report)):
                    return  # The call began before the transport was pinned. The next one carries the pin.
                yield report
        except grpc.aio.AioRpcError as error:
            raise self._endpoint(target).decode_status(error) from None
        finally:
            call.cancel()

    def checkpoint(
        self, target: str, authorization: str | None
    ) -> grpc.aio.StreamStreamCall[CheckpointRequest, CheckpointResponse]:
        """Start an ``Admin.Checkpoint`` call on one node, with another client's credentials. Only gateways use this."""
        metadata = () if authorization is None else (("authorization", authorization),)
        return AdminStub(self._channel(target)).Checkpoint(metadata=metadata)

    async def _invoke(
        self,
        method: Callable[[str], Any],
        request: Message,
        timeout_s: float,
        kind: RequestKind = RequestKind.READ,
        *,
        path: str | None = None,
    ) -> Any:
        """Call a unary RPC on one node after another, until one responds or the retry rules forbid another attempt.

        ``method`` returns the stub's method for a target. A call with a ``path`` prefers the nodes of its shard,
        and a write their leader.
        """
        codec.check_unary_request(request)
        deadline_s = loop_time() + timeout_s
        attempt = partial(self._attempt, path, method, request, deadline_s, is_write=kind is not RequestKind.READ)
        response, _ = await retry_request(attempt, kind, deadline_s, self._sleep_unless_closed)
        return response

    async def _sleep_unless_closed(self, delay_s: float) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(self._closed.wait(), delay_s)

    async def _attempt(
        self, path: str | None, method: Callable[[str], Any], request: object, deadline_s: float, *, is_write: bool
    ) -> Any:
        routes = self._table.default if path is None else self._table.routes_for(path)
        target = routes.choose_for_writes(loop_time()) if is_write and path else routes.choose(loop_time())
        call = method(target)
        metadata = self._metadata()
        timeout_s = min(ATTEMPT_TIMEOUT_S, max(deadline_s - loop_time(), 0.001))
        try:
            async with routes.interrupt_if_stale(target, is_write=is_write):
                response = await call(request, timeout=timeout_s, metadata=metadata)
        except grpc.aio.AioRpcError as error:
            failure = self._endpoint(target).decode_status(error, is_write=is_write)
            if isinstance(failure, errors.UnavailableError | errors.OutcomeUnknownError) or is_other_deployment(
                failure
            ):
                routes.mark_failed(target, loop_time())
            raise failure from None
        except asyncio.CancelledError:
            if not self._closed.is_set():
                raise  # The caller was cancelled.
            if is_write:
                message = "the client was closed; the request may or may not have taken effect"
                raise errors.OutcomeUnknownError(message) from None
            raise errors.ClientClosedError("this client was closed") from None
        routes.mark_healthy(target)
        return response

    # -------------------------------------------------------------------------------------------------------- channels

    def _endpoint(self, target: str) -> Endpoint:
        return self._table.default.endpoint(target)

    def _stub(self, target: str, number: int = 0) -> StreamsAsyncStub:
        channel = self._channel(target, number)
        if channel not in self._stubs:  # Creating a stub takes about as long as a call.
            stub = self._stubs[channel] = StreamsStub(channel)
            stub.Read = partial(_read_page, channel, self._endpoint(target))  # type: ignore[assignment]
        return self._stubs[channel]

    def _channel(self, target: str, number: int = 0) -> grpc.aio.Channel:
        if self._closed.is_set():
            raise errors.ClientClosedError("this client was closed")
        channel = self._channels.get((target, number))
        if channel is None:
            # By default, all channels of a process with the same target and options share one connection.
            options = [*CHANNEL_OPTIONS, ("grpc.use_local_subchannel_pool", int(number > 0))]
            with install_wakeup_drain():
                if self._tls_files is not None:
                    credentials = grpc.ssl_channel_credentials(*self._tls_files)
                    channel = grpc.aio.secure_channel(target, credentials, options=options)
                else:
                    channel = grpc.aio.insecure_channel(target, options=options)
            self._channels[target, number] = channel
            self._discovery.start()
        elif self._reloads_tls and self._tls_reload is None and _has_failed(channel):
            self._tls_reload = asyncio.create_task(self._reload_tls_after_failure())
        return channel

    async def _reload_tls_after_failure(self) -> None:
        """Reload the TLS files, because the node may have a certificate from a CA that was added to them."""
        try:
            with suppress(OSError):  # The next failure repeats the attempt.
                await self.reload_tls()
        finally:
            self._tls_reload = None

    async def check_connection(self, timeout_s: float) -> None:
        """Call the health service, which needs no token or leader, on each configured target until one responds."""
        failures = []
        for target in self._seeds:
            check: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = self._channel(target).unary_unary(_HEALTH_CHECK)
            try:
                await check(b"", timeout=timeout_s)
            except grpc.aio.AioRpcError as error:
                if find_advice(error.details() or ""):
                    failures.append(self._endpoint(target).decode_status(error))
                    continue
            return
        raise failures[-1]

    async def reload_tls(self) -> bool:
        """Reload the TLS files, and return whether they changed. New calls use the new credentials.

        Raises:
            OSError: A file cannot be read, or the key does not match the certificate. The old credentials stay in use.
        """
        if self._tls is None:
            return False
        # The application may keep every thread of the loop's default executor busy.
        files = await asyncio.wrap_future(call_in_thread(self._tls.read))
        if files == self._tls_files:
            return False
        # Validate the pair: during a rotation, the key and the certificate may not match yet.
        await asyncio.wrap_future(call_in_thread(self._tls.for_http))
        self.replace_tls(*files)
        return True

    def replace_tls(self, ca: bytes | None, key: bytes | None, certificate: bytes | None) -> None:
        """Make new calls use these contents of PEM files, which the caller has validated."""
        files = (ca, key, certificate)
        if files == self._tls_files:
            return
        self._tls_files = files
        self._retired_channels += self._channels.values()  # Closing a channel would cancel its calls.
        self._channels = {}
        self._follower.retire_calls()

    async def aclose(self) -> None:
        """Stop the live reads, the writers and discovery, and close all channels."""
        self._closed.set()
        if self._tls_reload is not None:
            self._tls_reload.cancel()
            await asyncio.wait([self._tls_reload])
        await self._follower.aclose()
        await self._writers.aclose()
        await self._heartbeat_writers.aclose()
        await self._discovery.aclose()
        channels = [*self._retired_channels, *self._channels.values()]
        self._channels = {}
        self._retired_channels = []
        self._stubs.clear()
        for channel in channels:
            await channel.close()


def _has_failed(channel: grpc.aio.Channel) -> bool:
    return channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE


def create_metadata_provider(token: Token | None) -> MetadataProvider:
    """Return a provider of authorization metadata. It raises ``UnavailableError`` if a token function fails."""
    if token is None:
        return tuple
    if isinstance(token, str) and len(token) > MAX_FIELD_LENGTH:
        raise ValueError(f"invalid token: it has {len(token)} characters, which is more than gRPC carries")
    return lambda: (("authorization", f"Bearer {encoding.resolve_token(token)}"),)


async def _emit_prefix_events(
    call: AsyncIterable[pb.WatchPrefixResponse], prefix: str, offset: Offset, emit: EmitEvent
) -> None:
    """Emit the events of a ``WatchPrefix`` call. Return if another node should take over."""
    is_listed = False
    async for response in call:
        match response.WhichOneof("event"):
            case "created":
                await emit(codec.decode_created(response.created, START if is_listed else offset))
            case "deleted":
                await emit(StreamDeleted(response.deleted))
            case "listed":
                is_listed = True
                await emit(PrefixListed())
            case "interrupted" if is_listed:
                # If the next node cannot list the shard either, its call continues and reports the other shards.
                return
            case "interrupted":
                warn_of_interrupted_prefix(prefix, codec.decode_error(response.interrupted))
            case _:
                continue


async def _report_changes(call: AsyncIterable[pb.WatchPrefixResponse], prefix: str, on_change: OnChange) -> None:
    """Report the events of a ``WatchPrefix`` call with ``changes_only``. Return if another node should take over."""
    is_listed = False
    async for response in call:
        match response.WhichOneof("event"):
            case "changed":
                on_change(response.changed.path)
            case "deleted":
                on_change(response.deleted)
            case "listed":
                is_listed = True
                on_change(None)
            case "interrupted" if is_listed:
                return
            case "interrupted":
                warn_of_interrupted_prefix(prefix, codec.decode_error(response.interrupted))
            case _:
                continue


async def _read_page(
    channel: grpc.aio.Channel,
    endpoint: Endpoint,
    request: pb.ReadRequest,
    *,
    timeout: float,  # noqa: ASYNC109  # The signature of a stub method.
    metadata: tuple[tuple[str, str], ...],
    is_extensible: bool,
) -> pb.Page:
    """Call ``Read``, and apply the timeout only until the response begins.

    A page can hold the largest append, which may need minutes on a slow network. The wait for it therefore depends on
    its size. A unary call reports nothing until it is complete, so this uses a streaming call, which is the same on
    the wire. The headers and the status may be queued behind the pages of other calls.
    """
    method = channel.unary_stream(_READ, pb.ReadRequest.SerializeToString, pb.Page.FromString)
    call = method(request, metadata=metadata)
    silence = SilenceTimer(endpoint)
    started_s = loop_time()
    max_timeout_s = MAX_QUEUED_S if is_extensible else timeout
    try:
        headers = dict(await wait_behind_pages(endpoint, call.initial_metadata(), timeout, max_timeout_s) or ())
        page = await silence.wait_for_page(call.read(), int(headers.get(RESPONSE_BYTES_KEY, 0)))
        endpoint.record_page_wait(loop_time() - started_s, loop_time())
        await wait_behind_pages(endpoint, call.read(), timeout, max_timeout_s)  # Raises the call's status if it failed.
    except TimeoutError:
        raise deadline_exceeded("Deadline Exceeded") from None
    finally:
        silence.close()
        call.cancel()
    assert isinstance(page, pb.Page)
    return page
