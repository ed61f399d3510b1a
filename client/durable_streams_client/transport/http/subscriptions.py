"""Subscription operations over HTTP (PROTOCOL 6, 7). Does not import httpx."""

import asyncio
import base64
import json
from collections.abc import Sequence
from typing import Any, Protocol
from urllib.parse import quote

from durable_streams_client import errors, types
from durable_streams_client.transport.http import codec
from durable_streams_client.types import CallOptions, SubscriptionInfo, SubscriptionLeaseRef

_COLLECTION = f"{codec.RESERVED_PREFIX}subscriptions"


class Send(Protocol):
    """The signature of ``HttpTransport._request``."""

    async def __call__(
        self, method: str, path: str, deadline_s: float, headers: codec.Headers, body: bytes
    ) -> codec.Response:
        """Send a request, and retry it until the event loop time ``deadline_s``."""
        ...


class HttpSubscriptions:
    """The HTTP implementation of ``SubscriptionTransport``.

    HTTP has no idempotency key, so no write is resent after an ambiguous failure.
    """

    def __init__(self, send: Send) -> None:
        self._send = send

    async def create(
        self, name: str, spec: types.SubscriptionSpec, options: CallOptions
    ) -> tuple[SubscriptionInfo, bool]:
        """Send ``PUT /subscriptions/NAME``."""
        fields = {
            "lease_ttl_ms": spec.lease_ttl_ms,
            "pattern": spec.pattern,
            "streams": spec.streams or None,
            "description": spec.description,
            "type": spec.type,
            "webhook": {"url": spec.webhook} if spec.webhook is not None else None,
            "wake_stream": spec.wake_stream,
        }
        body = {key: value for key, value in fields.items() if value is not None}
        response = await self._request("PUT", _path(name), _deadline(options), body)
        return _decode_info(json.loads(response.body)), response.status == 201

    async def get(self, name: str, options: CallOptions) -> SubscriptionInfo:
        """Send ``GET /subscriptions/NAME``."""
        return _decode_info(json.loads((await self._request("GET", _path(name), _deadline(options))).body))

    async def list_all(self, options: CallOptions) -> list[SubscriptionInfo]:
        """Send ``GET /subscriptions``, which is this server's extension to the protocol."""
        response = await self._request("GET", _COLLECTION, _deadline(options))
        return [_decode_info(info) for info in json.loads(response.body)["subscriptions"]]

    async def delete(self, name: str, options: CallOptions) -> None:
        """Send ``DELETE /subscriptions/NAME``."""
        await self._request("DELETE", _path(name), _deadline(options))

    async def link(self, name: str, paths: Sequence[str], options: CallOptions) -> None:
        """Send ``POST /subscriptions/NAME/streams``."""
        await self._request("POST", f"{_path(name)}/streams", _deadline(options), {"streams": paths})

    async def unlink(self, name: str, paths: Sequence[str], options: CallOptions) -> None:
        """Send ``DELETE /subscriptions/NAME/streams/PATH`` for each path, and stop at the first failure."""
        deadline_s = _deadline(options)
        for path in paths:
            await self._request("DELETE", f"{_path(name)}/streams/{quote(path)}", deadline_s)

    async def claim(self, name: str, worker: str, options: CallOptions) -> types.SubscriptionLeaseGrant:
        """Send ``POST /subscriptions/NAME/claim``."""
        body = {"worker": worker}
        response = await self._request("POST", f"{_path(name)}/claim", _deadline(options), body)
        document = json.loads(response.body)
        return decode_grant(name, document, document["token"], document["lease_ttl_ms"] / 1000)

    async def ack(
        self, lease: SubscriptionLeaseRef, acks: Sequence[types.StreamAck], options: CallOptions, *, done: bool
    ) -> bool:
        """Send ``POST /subscriptions/NAME/ack``."""
        offsets = [{"stream": ack.path, "offset": ack.offset} for ack in acks]
        body = {"wake_id": lease.wake_id, "generation": lease.generation, "acks": offsets, "done": done}
        path = f"{_path(lease.subscription)}/ack"
        response = await self._request("POST", path, _deadline(options), body, token=lease.token)
        return bool(json.loads(response.body)["next_wake"])

    async def release(self, lease: SubscriptionLeaseRef, options: CallOptions) -> None:
        """Send ``POST /subscriptions/NAME/release``."""
        body = {"wake_id": lease.wake_id, "generation": lease.generation}
        await self._request("POST", f"{_path(lease.subscription)}/release", _deadline(options), body, token=lease.token)

    async def signing_keys(self, options: CallOptions) -> list[types.SigningKey]:
        """Send ``GET /jwks.json``."""
        return decode_jwks((await self._request("GET", f"{codec.RESERVED_PREFIX}jwks.json", _deadline(options))).body)

    async def _request(
        self, method: str, path: str, deadline_s: float, body: object = None, *, token: str = ""
    ) -> codec.Response:
        headers: codec.Headers = [(b"content-type", b"application/json")]
        if token:
            headers.append((b"authorization", f"Bearer {token}".encode()))
        content = json.dumps(body).encode() if body is not None else b""
        response = await self._send(method, path, deadline_s, headers, content)
        if response.status >= 300:
            raise _decode_error(response)
        return response


def decode_grant(name: str, document: Any, token: str, lease_s: float) -> types.SubscriptionLeaseGrant:
    """Decode a claim response or the body of a webhook request."""
    streams = tuple(
        types.PendingStream(
            stream["path"], stream.get("link_type") == "explicit", stream["acked_offset"], stream["tail_offset"]
        )
        for stream in document["streams"]
        if stream["has_pending"]
    )
    return types.SubscriptionLeaseGrant(
        SubscriptionLeaseRef(name, document["wake_id"], document["generation"], token), streams, lease_s
    )


def decode_jwks(body: bytes) -> list[types.SigningKey]:
    """Return the Ed25519 keys of a JWK set.

    Raises:
        DurableStreamError: ``body`` is not a valid JWK set.
    """
    try:
        jwks = [jwk for jwk in json.loads(body)["keys"] if jwk.get("crv") == "Ed25519"]
        keys = [types.SigningKey(jwk["kid"], decode_base64url(jwk["x"])) for jwk in jwks]
        if all(isinstance(key.id, str) and len(key.public_key) == 32 for key in keys):
            return keys
    except (LookupError, TypeError, ValueError, AttributeError):
        pass
    raise errors.DurableStreamError("the response is not a JWK set: use the URL in SubscriptionInfo.jwks_url")


def decode_base64url(text: str) -> bytes:
    """Decode base64url that has no padding."""
    return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))


def _path(name: str) -> str:
    return f"{_COLLECTION}/{quote(name, safe='')}"


def _deadline(options: CallOptions) -> float:
    return asyncio.get_running_loop().time() + options.timeout_s


def _decode_info(document: Any) -> SubscriptionInfo:
    webhook = document.get("webhook") or {}
    signing = webhook.get("signing", {})
    holder = document.get("holder")
    return SubscriptionInfo(
        id=document["id"],
        type=document["type"],
        status=document["status"],
        pattern=document.get("pattern"),
        streams=tuple(
            types.LinkedStream(
                stream["path"],
                stream["link_type"] == "explicit",
                stream["acked_offset"],
                backlog_bytes=stream.get("backlog_bytes"),
            )
            for stream in document.get("streams", ())
        ),
        webhook=webhook.get("url"),
        jwks_url=signing.get("jwks_url"),
        wake_stream=document.get("wake_stream"),
        lease_s=document["lease_ttl_ms"] / 1000,
        description=document.get("description"),
        pending=bool(document.get("pending")),
        backlog=_decode_backlog(document.get("backlog")),
        last_error=_decode_failure(document.get("last_error")),
        holder=holder if isinstance(holder, str) else None,
        generation=document.get("generation", 0),
        created_at_ms=_parse_time_ms(document.get("created_at")),
        signing_key_id=signing.get("kid"),
    )


def _decode_backlog(backlog: object) -> types.Backlog | None:
    """Decode an extension of this server. Another implementation may use the name for something else."""
    match backlog:
        case {"streams": int(streams), "bytes": int(size_bytes), "truncated": bool(truncated)}:
            return types.Backlog(streams, size_bytes, truncated)
        case _:
            return None


def _decode_failure(failure: object) -> types.DeliveryFailure | None:
    match failure:
        case {"message": str(message), "time": str(time)}:
            return types.DeliveryFailure(message, _parse_time_ms(time))
        case _:
            return None


def _parse_time_ms(text: Any) -> int:
    """Return a Unix time, or 0 if it is missing or not RFC 3339, as with some other server implementations."""
    try:
        return codec.parse_unix_ms(text) or 0
    except (TypeError, ValueError):
        return 0


def _decode_error(response: codec.Response) -> errors.DurableStreamError:
    try:
        error = json.loads(response.body)["error"]
        code, message = str(error["code"]), str(error.get("message", error["code"]))
    except (ValueError, LookupError, TypeError):
        return errors.DurableStreamError(f"the server responded {response.status}; does it support subscriptions?")
    if code == errors.OutcomeUnknownError.code:
        return errors.OutcomeUnknownError(message)
    rejection = errors.Rejection(code, message, error.get("current_holder"), error.get("generation"))
    match response.status:
        case 400:
            return rejection.to_error(errors.BadRequestError(message))
        case 401:
            return rejection.to_error(errors.AuthenticationError(message))
        case 403:
            return rejection.to_error(errors.PermissionDeniedError(message))
        case _:
            return rejection.to_error(errors.SubscriptionError(message))
