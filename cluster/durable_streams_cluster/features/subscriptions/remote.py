"""The subscription API on a standalone gateway, which forwards each request to a node."""

from collections.abc import Awaitable, Sequence
from typing import TypeVar

from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.grpc.subscriptions import GrpcSubscriptions
from durable_streams_client.types import (
    CallOptions,
    LeaseGrant,
    LeaseRef,
    OnBehalfOf,
    SigningKey,
    StreamAck,
    SubscriptionInfo,
    SubscriptionSpec,
)
from durable_streams_cluster.features.subscriptions.errors import SubscriptionError
from durable_streams_cluster.gateway.errors import to_exception

T = TypeVar("T")


class RemoteSubscriptions:
    """Implementation of ``SubscriptionApi`` that calls a node's Subscriptions gRPC service."""

    def __init__(self, rpc: GrpcSubscriptions, timeout_s: float) -> None:
        self._rpc = rpc
        self._timeout_s = timeout_s

    async def create(
        self, name: str, spec: SubscriptionSpec, principal: OnBehalfOf, base_url: str
    ) -> tuple[SubscriptionInfo, bool]:
        """Forward to ``CreateSubscription``."""
        options = CallOptions(self._timeout_s, on_behalf_of=principal, base_url=base_url)
        return await _convert_errors(self._rpc.create(name, spec, options))

    async def get(self, name: str, principal: OnBehalfOf) -> SubscriptionInfo:
        """Forward to ``GetSubscription``."""
        return await _convert_errors(self._rpc.get(name, CallOptions(self._timeout_s, on_behalf_of=principal)))

    async def list_all(self, principal: OnBehalfOf) -> list[SubscriptionInfo]:
        """Forward to ``ListSubscriptions``."""
        return await _convert_errors(self._rpc.list_all(CallOptions(self._timeout_s, on_behalf_of=principal)))

    async def delete(self, name: str, principal: OnBehalfOf) -> None:
        """Forward to ``DeleteSubscription``."""
        await _convert_errors(self._rpc.delete(name, CallOptions(self._timeout_s, on_behalf_of=principal)))

    async def link(self, name: str, paths: Sequence[str], principal: OnBehalfOf) -> None:
        """Forward to ``LinkStreams``."""
        await _convert_errors(self._rpc.link(name, paths, CallOptions(self._timeout_s, on_behalf_of=principal)))

    async def unlink(self, name: str, paths: Sequence[str], principal: OnBehalfOf) -> None:
        """Forward to ``UnlinkStreams``."""
        await _convert_errors(self._rpc.unlink(name, paths, CallOptions(self._timeout_s, on_behalf_of=principal)))

    async def claim(self, name: str, worker: str, principal: OnBehalfOf, idempotency_key: str) -> LeaseGrant:
        """Forward to ``Claim``."""
        return await _convert_errors(
            self._rpc.claim(name, worker, CallOptions(self._timeout_s, idempotency_key, principal))
        )

    async def ack(self, lease: LeaseRef, acks: Sequence[StreamAck], idempotency_key: str, *, done: bool) -> bool:
        """Forward to ``Ack``."""
        return await _convert_errors(
            self._rpc.ack(lease, acks, CallOptions(self._timeout_s, idempotency_key), done=done)
        )

    async def release(self, lease: LeaseRef, idempotency_key: str) -> None:
        """Forward to ``Release``."""
        await _convert_errors(self._rpc.release(lease, CallOptions(self._timeout_s, idempotency_key)))

    async def verify_token(self, name: str, token: str) -> None:
        """Forward to ``VerifyToken``."""
        await _convert_errors(self._rpc.verify_token(name, token, CallOptions(self._timeout_s)))

    async def signing_keys(self) -> list[SigningKey]:
        """Forward to ``ListSigningKeys``."""
        return await _convert_errors(self._rpc.signing_keys(CallOptions(self._timeout_s)))


async def _convert_errors(call: Awaitable[T]) -> T:
    """Await an SDK call and convert SDK exceptions to server exceptions."""
    try:
        return await call
    except DurableStreamError as error:
        # Only an error that carries a subscription rejection was caused by the client's request. An authentication
        # error without one means that the node rejected the gateway's own token.
        if (reason := error.rejection) is None:
            raise to_exception(error) from error
        raise SubscriptionError(
            reason.code, reason.message, holder=reason.holder, generation=reason.generation
        ) from None
