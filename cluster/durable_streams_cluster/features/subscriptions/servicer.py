"""The Subscriptions gRPC service. subscriptions.proto documents its methods."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict
from functools import partial
from typing import Any, Protocol

from google.protobuf.message import Message

from durable_streams_client import types
from durable_streams_client.transport.grpc.subscriptions import TYPES
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.features.subscriptions import validation
from durable_streams_cluster.features.subscriptions.authorization import delegate
from durable_streams_cluster.features.subscriptions.errors import SubscriptionError
from durable_streams_cluster.features.subscriptions.interface import SubscriptionApi
from durable_streams_cluster.grpc_api.errors import RpcFailure
from durable_streams_cluster.grpc_api.extensions import RpcHandlers
from durable_streams_proto.v1 import subscriptions_pb2 as pb
from durable_streams_proto.v1.streams_pb2 import Error

SERVICE = pb.DESCRIPTOR.services_by_name["Subscriptions"]

_TYPE_NAMES = {number: name for name, number in TYPES.items()}
_GENERAL_CODES: Mapping[str, "Error.Code.ValueType"] = {
    "INVALID_REQUEST": Error.BAD_REQUEST,
    "WEBHOOK_URL_REJECTED": Error.BAD_REQUEST,
    "TOKEN_INVALID": Error.UNAUTHENTICATED,
    "FORBIDDEN": Error.PERMISSION_DENIED,
    "SUBSCRIPTION_NOT_FOUND": Error.NOT_FOUND,
    "SUBSCRIPTION_ALREADY_EXISTS": Error.CONFIG_MISMATCH,
}
"""The ``Error`` code, and thus the gRPC status, by rejection code. Unlisted codes map to SUBSCRIPTION."""

_Method = Callable[[Principal, Any], Awaitable[Message]]


class _Delegable(Protocol):
    """A request with an ``on_behalf_of`` field."""

    @property
    def on_behalf_of(self) -> pb.OnBehalfOf: ...

    def HasField(self, field_name: Any) -> bool: ...  # noqa: N802


class SubscriptionsServicer:
    """Adapter between protobuf messages and the typed subscription API."""

    def __init__(self, api: SubscriptionApi, base_url: Callable[[], str]) -> None:
        """Create the servicer. ``base_url`` is a callback that returns the URL prefix of streams on this node."""
        self._api = api
        self._base_url = base_url

    def handlers(self) -> RpcHandlers:
        """Return the handler of each method of ``SERVICE``."""
        methods: dict[str, _Method] = {
            "CreateSubscription": self._create,
            "GetSubscription": self._get,
            "ListSubscriptions": self._list,
            "DeleteSubscription": self._delete,
            "LinkStreams": self._link,
            "UnlinkStreams": self._unlink,
            "Claim": self._claim,
            "Ack": self._ack,
            "Release": self._release,
            "VerifyToken": self._verify_token,
            "ListSigningKeys": self._list_signing_keys,
        }
        return {method.full_name: partial(_handle, methods[method.name]) for method in SERVICE.methods}

    async def _create(self, caller: Principal, request: pb.CreateSubscriptionRequest) -> pb.CreateSubscriptionResponse:
        base_url = request.base_url if request.base_url and caller.scopes.is_gateway else self._base_url()
        spec = _decode_spec(request.spec)
        info, created = await self._api.create(request.subscription_id, spec, _principal(caller, request), base_url)
        return pb.CreateSubscriptionResponse(subscription=_encode_info(info), created=created)

    async def _get(self, caller: Principal, request: pb.GetSubscriptionRequest) -> pb.GetSubscriptionResponse:
        info = await self._api.get(request.subscription_id, _principal(caller, request))
        return pb.GetSubscriptionResponse(subscription=_encode_info(info))

    async def _list(self, caller: Principal, request: pb.ListSubscriptionsRequest) -> pb.ListSubscriptionsResponse:
        subscriptions = await self._api.list_all(_principal(caller, request))
        return pb.ListSubscriptionsResponse(subscriptions=map(_encode_info, subscriptions))

    async def _delete(self, caller: Principal, request: pb.DeleteSubscriptionRequest) -> pb.DeleteSubscriptionResponse:
        await self._api.delete(request.subscription_id, _principal(caller, request))
        return pb.DeleteSubscriptionResponse()

    async def _link(self, caller: Principal, request: pb.LinkStreamsRequest) -> pb.LinkStreamsResponse:
        await self._api.link(request.subscription_id, request.paths, _principal(caller, request))
        return pb.LinkStreamsResponse()

    async def _unlink(self, caller: Principal, request: pb.UnlinkStreamsRequest) -> pb.UnlinkStreamsResponse:
        await self._api.unlink(request.subscription_id, request.paths, _principal(caller, request))
        return pb.UnlinkStreamsResponse()

    async def _claim(self, caller: Principal, request: pb.ClaimRequest) -> pb.ClaimResponse:
        principal = _principal(caller, request)
        grant = await self._api.claim(request.subscription_id, request.worker, principal, request.idempotency_key)
        return pb.ClaimResponse(
            wake_id=grant.lease.wake_id,
            generation=grant.lease.generation,
            token=grant.lease.token,
            streams=[
                pb.PendingStream(
                    path=stream.path, explicit=stream.explicit, acked_offset=stream.offset, tail_offset=stream.tail
                )
                for stream in grant.streams
            ],
            lease_ttl_ms=round(grant.lease_s * 1000),
        )

    async def _ack(self, _: Principal, request: pb.AckRequest) -> pb.AckResponse:
        acks = [types.StreamAck(ack.path, ack.offset) for ack in request.acks]
        next_wake = await self._api.ack(_decode_lease(request.lease), acks, request.idempotency_key, done=request.done)
        return pb.AckResponse(next_wake=next_wake)

    async def _release(self, _: Principal, request: pb.ReleaseRequest) -> pb.ReleaseResponse:
        await self._api.release(_decode_lease(request.lease), request.idempotency_key)
        return pb.ReleaseResponse()

    async def _verify_token(self, _: Principal, request: pb.VerifyTokenRequest) -> pb.VerifyTokenResponse:
        await self._api.verify_token(request.subscription_id, request.token)
        return pb.VerifyTokenResponse()

    async def _list_signing_keys(self, _: Principal, __: pb.ListSigningKeysRequest) -> pb.ListSigningKeysResponse:
        keys = await self._api.signing_keys()
        return pb.ListSigningKeysResponse(keys=[pb.SigningKey(id=key.id, public_key=key.public_key) for key in keys])


async def _handle(method: _Method, principal: Principal, request: Message) -> Message:
    """Run the method, and convert a rejection to an ``Error``."""
    size = request.ByteSize()
    try:
        # A gateway is exempt: it has already limited the HTTP body, and its request adds further fields.
        if not principal.scopes.is_gateway:
            validation.check_size("request", size, validation.MAX_REQUEST_BYTES)
        return await method(principal, request)
    except SubscriptionError as rejection:
        error = Error(code=_GENERAL_CODES.get(rejection.code, Error.SUBSCRIPTION), message=str(rejection))
        code = pb.SubscriptionError.Code.Value(rejection.code)
        error.detail.Pack(pb.SubscriptionError(code=code, holder=rejection.holder, generation=rejection.generation))
        raise RpcFailure(error) from None


def _principal(caller: Principal, request: _Delegable) -> types.OnBehalfOf:
    """Return the principal to authorize. Only a gateway may act on behalf of another principal."""
    own = delegate(caller)
    if not request.HasField("on_behalf_of"):
        return own
    # Falling back to the caller's own scopes would lend them to every client of a misconfigured gateway.
    caller.check_gateway()
    client = request.on_behalf_of
    return types.OnBehalfOf(tuple(client.scopes), client.owner or None, client.credential or own.credential)


def _decode_spec(spec: pb.SubscriptionSpec) -> types.SubscriptionSpec:
    if spec.type not in _TYPE_NAMES:
        raise validation.invalid("type", "must be SUBSCRIPTION_TYPE_WEBHOOK or SUBSCRIPTION_TYPE_PULL_WAKE")
    return types.SubscriptionSpec(
        type=_TYPE_NAMES[spec.type],
        pattern=spec.pattern if spec.HasField("pattern") else None,
        streams=tuple(spec.streams),
        webhook=spec.webhook_url if spec.HasField("webhook_url") else None,
        wake_stream=spec.wake_stream if spec.HasField("wake_stream") else None,
        lease_ttl_ms=spec.lease_ttl_ms if spec.HasField("lease_ttl_ms") else types.DEFAULT_LEASE_MS,
        description=spec.description if spec.HasField("description") else None,
    )


def _decode_lease(lease: pb.LeaseRef) -> types.LeaseRef:
    return types.LeaseRef(lease.subscription_id, lease.wake_id, lease.generation, lease.token)


def _encode_info(info: types.SubscriptionInfo) -> pb.SubscriptionInfo:
    return pb.SubscriptionInfo(
        id=info.id,
        type=TYPES[info.type],
        pattern=info.pattern,
        webhook_url=info.webhook,
        wake_stream=info.wake_stream,
        lease_ttl_ms=round(info.lease_s * 1000),
        description=info.description,
        created_at_ms=info.created_at_ms,
        pending=info.pending,
        backlog=pb.Backlog(**asdict(info.backlog)) if info.backlog is not None else None,
        last_error=pb.DeliveryFailure(**asdict(info.last_error)) if info.last_error is not None else None,
        failing=info.status == "failed",
        suspended=info.status == "suspended",
        generation=info.generation,
        holder=info.holder,
        streams=[
            pb.LinkedStream(
                path=stream.path,
                explicit=stream.explicit,
                acked_offset=stream.offset,
                backlog_bytes=stream.backlog_bytes,
            )
            for stream in info.streams
        ],
        signing_key_id=info.signing_key_id,
        jwks_url=info.jwks_url,
    )
