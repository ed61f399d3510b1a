"""The gRPC transport: one channel per node, reads from any node that responds, and writes through ``writer``."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import suppress
from random import SystemRandom
from typing import TYPE_CHECKING, Any

import grpc

from durable_streams_client import errors
from durable_streams_client._internal import encoding
from durable_streams_client._internal.retry import Backoff
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.grpc import codec
from durable_streams_client.transport.grpc.codec import failure_of
from durable_streams_client.transport.grpc.routing import Metadata, NodeDiscovery, Routes
from durable_streams_client.transport.grpc.subscriptions import GrpcSubscriptions
from durable_streams_client.transport.grpc.writer import Writer
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import (
    AppendRequest,
    AppendResult,
    CreateRequest,
    CreateResult,
    DeleteRequest,
    HeadResult,
    ListedStream,
    Offset,
    Page,
    Token,
)
from durable_streams_proto.v1 import streams_pb2 as pb
from durable_streams_proto.v1.streams_pb2_grpc import StreamsStub

if TYPE_CHECKING:
    from durable_streams_proto.v1.streams_pb2_grpc import StreamsAsyncStub

ATTEMPT_S = 20.0
"""The timeout of one unary call. It exceeds the 15 seconds or so that a node may wait for a leader."""
CONNECT_MS = 2000
"""The timeout of one TCP connection attempt."""
MESSAGE_BYTES = 65 * 1024 * 1024
"""The largest append that a server can be configured to accept, plus protocol overhead."""

OPTIONS = [
    ("grpc.max_send_message_length", MESSAGE_BYTES),
    ("grpc.max_receive_message_length", MESSAGE_BYTES),
    ("grpc.max_metadata_size", 16 * 1024),
    # Detect a frozen node or a dead link within 20 seconds.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
    # HTTP_PROXY and similar variables are meant for external traffic.
    ("grpc.enable_http_proxy", 0),
    # The SDK decides what is safe to retry. Neither gRPC nor a service config from DNS may override that.
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", CONNECT_MS),
    ("grpc.max_reconnect_backoff_ms", 1_000),
]

RANDOM = SystemRandom()
Said = list[tuple[str, bytes]]
"""A batch of broadcast messages, as (topic, payload) pairs."""


class GrpcTransport:
    """The gRPC implementation of ``Transport``."""

    def __init__(
        self,
        targets: Sequence[str],
        token: Token | None = None,
        tls: Tls | None = None,
        *,
        waits_for_room: bool = True,
    ) -> None:
        """Configure the transport. Channels are opened on first use.

        Args:
            targets: The ``HOST:PORT`` gRPC addresses of nodes. One suffices; more allow starting while a node is down.
            token: A bearer token, or a function that is called before each call to provide one.
            tls: The CA and client certificate, or None for plaintext.
            waits_for_room: Whether to retry under backpressure. If False, ``OverloadedError`` is raised immediately.
        """
        self._waits_for_room = waits_for_room
        self._metadata = metadata_of(token)
        self._tls = tls
        self._files = tls.read() if tls is not None else None
        self._routes = Routes(targets, RANDOM.randrange(len(targets)))
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._former: list[grpc.aio.Channel] = []
        """Channels from before the last TLS reload. They may still carry calls."""
        self._writer = Writer(self._routes, self._stub, self._metadata, waits_for_room=waits_for_room)
        self._discovery = NodeDiscovery(targets, self._routes, self._stub, self._metadata, self._writer.lead)
        self._closed = asyncio.Event()
        self.subscriptions = GrpcSubscriptions(self._channel, self._invoke)

    # ---------------------------------------------------------------------------------------------------------- writes

    def begin_append(self, request: AppendRequest, timeout_s: float) -> "asyncio.Future[AppendResult]":
        """Queue an append on the ``Write`` stream."""
        return self._writer.send(request, timeout_s)

    def create(self, request: CreateRequest, timeout_s: float) -> "asyncio.Future[CreateResult]":
        """Queue a create on the ``Write`` stream, in order with all other writes."""
        return self._writer.send(request, timeout_s)

    def delete(self, path: str, timeout_s: float) -> "asyncio.Future[bool]":
        """Queue a delete on the ``Write`` stream, in order with all other writes."""
        return self._writer.send(DeleteRequest(path), timeout_s)

    # ----------------------------------------------------------------------------------------------------------- reads

    async def head(self, path: str, timeout_s: float) -> HeadResult:
        """Call ``Head``."""
        return codec.head(
            await self._invoke(lambda target: self._stub(target).Head, pb.HeadRequest(path=path), timeout_s)
        )

    async def list_streams(self, prefix: str, after: str, limit: int, timeout_s: float) -> list[ListedStream]:
        """Call ``List``."""
        request = pb.ListRequest(prefix=prefix, after=after, limit=limit)
        return codec.listed(await self._invoke(lambda target: self._stub(target).List, request, timeout_s))

    async def read(self, path: str, offset: Offset, max_bytes: int, timeout_s: float) -> Page:
        """Call ``Read``."""
        request = pb.ReadRequest(path=path, offset=offset, max_bytes=max_bytes)
        return codec.page(await self._invoke(lambda target: self._stub(target).Read, request, timeout_s))

    async def follow(self, path: str, offset: Offset, max_bytes: int) -> AsyncGenerator[Page, None]:
        """Yield the pages of one ``Follow`` call."""
        target = self._routes.choose(_now())
        call = self._stub(target).Follow(
            pb.FollowRequest(path=path, offset=offset, max_bytes=max_bytes), metadata=self._metadata()
        )
        try:
            async for page in call:
                self._routes.worked(target)
                found = codec.page(page)
                del page  # Do not hold the page in memory while waiting for the next one.
                yield found
                del found
        except grpc.aio.AioRpcError as error:
            raise self._failure(target, error) from None
        except asyncio.CancelledError:
            raise self._called_off() from None
        finally:
            call.cancel()

    async def share(self, said: AsyncIterator[Said]) -> AsyncGenerator[Said, None]:
        """Exchange ephemeral broadcasts with a node until the call ends. Only gateways use this."""
        target = self._routes.choose(_now())
        call = self._stub(target).Broadcast(metadata=self._metadata())

        async def tell() -> None:
            async for each in said:
                await call.write(
                    pb.BroadcastBatch(
                        messages=[pb.BroadcastMessage(topic=where, payload=words) for where, words in each]
                    )
                )

        # Write from our own task: gRPC would keep reading an iterator after the call has ended.
        telling = asyncio.create_task(tell())
        # The read loop reports the failure.
        telling.add_done_callback(lambda done: done.cancelled() or done.exception())
        try:
            async for heard in call:
                self._routes.worked(target)
                yield [(each.topic, each.payload) for each in heard.messages]
        except grpc.aio.AioRpcError as error:
            raise self._failure(target, error) from None
        finally:
            telling.cancel()
            call.cancel()

    async def _invoke(self, method: Callable[[str], Any], request: object, timeout_s: float) -> Any:
        """Call an idempotent unary RPC on one node after another, until one responds or the timeout expires.

        ``method`` returns the stub's method for a target.
        """
        end, backoff = _now() + timeout_s, Backoff(RANDOM.random)
        while True:
            target = self._routes.choose(_now())
            try:
                attempt_s = min(ATTEMPT_S, max(end - _now(), 0.001))
                reply = await method(target)(request, timeout=attempt_s, metadata=self._metadata())
            except grpc.aio.AioRpcError as error:
                failure = self._failure(target, error)
                wait_s = backoff.wait_s(getattr(failure, "retry_after_s", 0.0))
                hurried = isinstance(failure, errors.OverloadedError) and not self._waits_for_room
                if not failure.retryable or hurried or _now() + wait_s >= end:
                    raise failure from None
            except asyncio.CancelledError:
                raise self._called_off() from None
            else:
                self._routes.worked(target)
                return reply
            with suppress(TimeoutError):
                await asyncio.wait_for(self._closed.wait(), wait_s)
                raise self._called_off()

    def _called_off(self) -> BaseException:
        """Return the exception for a cancelled call, depending on whether the client was closed."""
        return errors.ClientClosedError("this client was closed") if self._closed.is_set() else asyncio.CancelledError()

    def _failure(self, target: str, error: grpc.aio.AioRpcError) -> DurableStreamError:
        """Return the exception for a failed idempotent call, and mark the node as failed if it is unavailable."""
        failure = failure_of(target, error)
        if isinstance(failure, errors.UnavailableError):
            self._routes.failed(target, _now())
        return failure

    # -------------------------------------------------------------------------------------------------------- channels

    def _stub(self, target: str) -> "StreamsAsyncStub":
        return StreamsStub(self._channel(target))

    def _channel(self, target: str) -> grpc.aio.Channel:
        if self._closed.is_set():
            raise errors.ClientClosedError("this client was closed")
        channel = self._channels.get(target)
        if channel is None:
            if self._files is not None:
                credentials = grpc.ssl_channel_credentials(*self._files)
                channel = grpc.aio.secure_channel(target, credentials, options=OPTIONS)
            else:
                channel = grpc.aio.insecure_channel(target, options=OPTIONS)
            self._channels[target] = channel
            self._discovery.start()
        return channel

    async def renew(self) -> bool:
        """Reload the TLS files, and return whether they changed. New calls use the new credentials.

        Raises:
            OSError: A file cannot be read, or the key does not match the certificate. The old credentials stay in use.
        """
        if self._tls is None or (files := self._tls.read()) == self._files:
            return False
        self._tls.for_http()  # Validate the pair: during a rotation, the key and the certificate may not match yet.
        self._files = files
        self._former += self._channels.values()  # Closing a channel would cancel its calls.
        self._channels = {}
        return True

    async def aclose(self) -> None:
        """Stop the writer and discovery, and close all channels."""
        self._closed.set()
        await self._writer.aclose()
        await self._discovery.aclose()
        channels, self._channels, self._former = [*self._former, *self._channels.values()], {}, []
        for channel in channels:
            await channel.close()


def metadata_of(token: Token | None) -> Metadata:
    """Return a provider of authorization metadata. It raises ``UnavailableError`` if a token function fails."""
    if token is None:
        return tuple
    if callable(token):
        return lambda: (("authorization", f"Bearer {encoding.asked(token)}"),)
    always = (("authorization", f"Bearer {token}"),)
    return lambda: always


def _now() -> float:
    return asyncio.get_running_loop().time()
