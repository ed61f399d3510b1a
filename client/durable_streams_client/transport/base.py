"""The interface between the SDK and a cluster, which the ``grpc`` and ``http`` packages implement."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Sequence
from typing import Protocol

from durable_streams_client.types import (
    AppendRequest,
    AppendResult,
    CallOptions,
    CreateRequest,
    CreateResult,
    HeadResult,
    LeaseGrant,
    LeaseRef,
    ListedStream,
    Offset,
    Page,
    SigningKey,
    StreamAck,
    SubscriptionInfo,
    SubscriptionSpec,
)

DEFAULT_TARGET = "127.0.0.1:4438"
"""The gRPC address of a local node with default settings."""


class SubscriptionTransport(Protocol):
    """Subscription operations (PROTOCOL 6, 7). ``Subscription`` and ``Claim`` document their errors."""

    async def create(self, name: str, spec: SubscriptionSpec, options: CallOptions) -> tuple[SubscriptionInfo, bool]:
        """Create a subscription or confirm it. Return it, and whether it is new."""
        ...

    async def get(self, name: str, options: CallOptions) -> SubscriptionInfo:
        """Return a subscription with its streams."""
        ...

    async def list_all(self, options: CallOptions) -> list[SubscriptionInfo]:
        """Return the subscriptions that the caller may read, sorted by name."""
        ...

    async def delete(self, name: str, options: CallOptions) -> None:
        """Delete a subscription if it exists."""
        ...

    async def link(self, name: str, paths: Sequence[str], options: CallOptions) -> None:
        """Link streams explicitly."""
        ...

    async def unlink(self, name: str, paths: Sequence[str], options: CallOptions) -> None:
        """Remove explicit links."""
        ...

    async def claim(self, name: str, worker: str, options: CallOptions) -> LeaseGrant:
        """Acquire the lease on the pending work."""
        ...

    async def ack(self, lease: LeaseRef, acks: Sequence[StreamAck], options: CallOptions, *, done: bool) -> bool:
        """Acknowledge offsets, and renew or end the lease. Return whether it ended with work still pending."""
        ...

    async def release(self, lease: LeaseRef, options: CallOptions) -> None:
        """End the lease without acknowledging anything."""
        ...

    async def signing_keys(self, options: CallOptions) -> list[SigningKey]:
        """Return the keys that verify webhook signatures."""
        ...


class Transport(Protocol):
    """One cluster.

    What certainly did not happen is tried again, at another node perhaps, and so is what may be done twice without
    harm; both for as long as ``timeout_s`` (seconds). Each call raises DurableStreamError.
    """

    @property
    def subscriptions(self) -> SubscriptionTransport:
        """The subscription operations."""
        ...

    def begin_append(self, request: AppendRequest, timeout_s: float) -> "asyncio.Future[AppendResult]":
        """Append, close, or both, without waiting. Appends leave in the order of these calls."""
        ...

    def create(self, request: CreateRequest, timeout_s: float) -> Awaitable[CreateResult]:
        """Create a stream or confirm it."""
        ...

    def delete(self, path: str, timeout_s: float) -> Awaitable[bool]:
        """Delete a stream; whether its data stays for forks."""
        ...

    async def head(self, path: str, timeout_s: float) -> HeadResult:
        """What is known of a stream."""
        ...

    async def list_streams(self, prefix: str, after: str, limit: int, timeout_s: float) -> list[ListedStream]:
        """At most ``limit`` streams whose path begins with ``prefix``, beginning behind ``after``."""
        ...

    async def read(self, path: str, offset: Offset, max_bytes: int, timeout_s: float) -> Page:
        """A page; ``max_bytes`` 0: as large as the server likes."""
        ...

    def follow(self, path: str, offset: Offset, max_bytes: int) -> AsyncGenerator[Page, None]:
        """Pages as they come, until the stream is closed.

        One attempt at one node: UnavailableError says that it broke, and to go on from the last page's ``next_offset``.
        """
        ...

    async def aclose(self) -> None:
        """Let go of everything. What is under way ends with ClientClosedError, or with OutcomeUnknownError."""
        ...
