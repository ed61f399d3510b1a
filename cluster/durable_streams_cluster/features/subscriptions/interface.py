"""The typed subscription API that the HTTP routes and the gRPC servicer call."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Protocol

from msgspec import Meta

from durable_streams_client.types import (
    SigningKey,
    StreamAck,
    SubscriptionInfo,
    SubscriptionLeaseGrant,
    SubscriptionLeaseRef,
    SubscriptionSpec,
)
from durable_streams_cluster.common.limits import KIB


@dataclass(frozen=True, slots=True)
class OnBehalfOf:
    """The principal for which a request is made, in the form in which it travels to the subscription's shard.

    The shard stores ``owner`` and ``credential``, so their sizes are checked when a call is decoded.
    """

    scopes: tuple[str, ...]
    owner: Annotated[str, Meta(max_length=8 * KIB)] | None
    """The principal's name, which owns the subscriptions that it creates."""
    credential: Annotated[bytes, Meta(max_length=16 * KIB)] = b""
    """An encoded ``CredentialRef``, by which the shard detects revocation. Empty if authentication is disabled."""


class SubscriptionApi(Protocol):
    """Interface that validates, authorizes and executes subscription requests.

    subscriptions.proto documents the operations. Every method may raise ``SubscriptionError`` or ``ClusterError``.
    """

    async def create(
        self, name: str, spec: SubscriptionSpec, principal: OnBehalfOf, base_url: str
    ) -> tuple[SubscriptionInfo, bool]:
        """Create a subscription idempotently. Return it, and whether this call created it."""
        ...

    async def get(self, name: str, principal: OnBehalfOf, *, is_brief: bool = False) -> SubscriptionInfo:
        """Return a subscription, with its streams and its backlog unless ``is_brief`` is set."""
        ...

    async def list_all(self, principal: OnBehalfOf, *, is_brief: bool = False) -> list[SubscriptionInfo]:
        """Return the subscriptions that the principal may use, sorted by name. ``is_brief`` omits their backlogs."""
        ...

    async def read_last_stream_id(self, name: str) -> int:
        """Return the ``max_stream_id`` that excludes every later subscription with this name.

        The first server that receives a destructive request passes it on with the request (see ``api.incarnation``).
        """
        ...

    async def delete(self, name: str, principal: OnBehalfOf, max_stream_id: int) -> None:
        """Delete a subscription if it exists, unless the ID of its log exceeds ``max_stream_id``."""
        ...

    async def link(self, name: str, paths: Sequence[str], principal: OnBehalfOf) -> None:
        """Link streams explicitly."""
        ...

    async def unlink(self, name: str, paths: Sequence[str], principal: OnBehalfOf, max_stream_id: int) -> None:
        """Remove explicit links. A subscription counts as missing if the ID of its log exceeds ``max_stream_id``."""
        ...

    async def skip(self, name: str, path: str, principal: OnBehalfOf, max_stream_id: int) -> None:
        """Mark the failing message of a stream as processed. ``max_stream_id`` is as for ``unlink``."""
        ...

    async def claim(
        self, name: str, worker: str, principal: OnBehalfOf, idempotency_key: str
    ) -> SubscriptionLeaseGrant:
        """Acquire the lease on the pending work."""
        ...

    async def ack(
        self, lease: SubscriptionLeaseRef, acks: Sequence[StreamAck], idempotency_key: str, *, done: bool
    ) -> bool:
        """Acknowledge offsets, and renew or end the lease. A release is a call with ``done`` and without ``acks``.

        Returns:
            With ``done``, the ``next_wake`` of ``AckResponse``. Otherwise, its ``confirmed``.
        """
        ...

    async def verify_token(self, name: str, token: str) -> None:
        """Check that a worker token is for the current lease, and charge one request to the credential behind it."""
        ...

    async def signing_keys(self) -> list[SigningKey]:
        """Return the keys that verify webhook signatures."""
        ...
