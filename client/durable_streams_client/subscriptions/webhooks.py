"""Webhooks of subscriptions, for applications that are told of work over HTTP (PROTOCOL 7.1).

::

    receiver = WebhookReceiver(client, "agents")  # Or the URL of the keys, where the application has no client.

    @app.post("/hooks")
    async def hook(request: Request) -> dict[str, bool]:
        wake = await receiver.wake(request.headers, await request.body())
        ...
        return {"done": True}

It takes the extra ``[webhooks]``.
"""

import asyncio
import json
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

import httpx
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from durable_streams_client.errors import DurableStreamError
from durable_streams_client.subscriptions.claim import Claim
from durable_streams_client.transport.http.subscriptions import decode_base64url, decode_grant, decode_jwks
from durable_streams_client.transport.session import HasSession
from durable_streams_client.types import CallOptions

WINDOW_S = 300.0
"""What was signed earlier, or later, is refused: nobody can send again what he once heard."""
LEASE_S = 30.0
"""That of a subscription, unless it was made with another."""
KEPT_S = 300.0
"""So long keys are believed without asking (PROTOCOL 6.5)."""
_TIME = re.compile("[0-9]{1,12}")
AGAIN_S = 5.0
"""So often at most it is asked for a key that is not known: whoever sends rubbish has nobody asked for it."""


def _now_s() -> float:
    return datetime.now(UTC).timestamp()


class RejectedWebhook(Exception):  # an answer for who sent it
    """It was not sent by the cluster, or not just now: answer 401."""


class Wake:
    """What a webhook is told."""

    def __init__(self, told: Any) -> None:
        self._told = told
        self.subscription: str = told["subscription_id"]
        self.wake_id: str = told["wake_id"]
        """Names it; when somebody may work for one already, the next one has another name."""
        self.generation: int = told["generation"]
        """Larger than that of any wake before."""

    def claim(self, client: HasSession, lease_s: float = LEASE_S) -> Claim:
        """The work, to say what is done of it: before the webhook is answered, or, if it takes longer, behind that.

        ``lease_s``: of the subscription.
        """
        return Claim(client.session, decode_grant(self.subscription, self._told, self._told["callback_token"], lease_s))

    @property
    def streams(self) -> tuple[str, ...]:
        """Paths of those with something to do."""
        return tuple(each["path"] for each in self._told["streams"] if each["has_pending"])


class WebhookReceiver:
    """Knows the keys of a cluster."""

    def __init__(
        self, keys: HasSession | str, subscriptions: str | Sequence[str], *, now_s: Callable[[], float] = _now_s
    ) -> None:
        """``keys``: a client of the cluster; or the URL in ``SubscriptionInfo.jwks_url``, not what a webhook says.

        ``subscriptions``: names of those that are believed; others of the cluster may be somebody else's. ``now_s``:
        Unix time.
        """
        self._names = (subscriptions,) if isinstance(subscriptions, str) else tuple(subscriptions)
        self._source = keys
        self._now_s = now_s
        self._keys: dict[str, Ed25519PublicKey] = {}
        self._asked_s = -KEPT_S
        self._asking = asyncio.Lock()

    async def wake(self, headers: Mapping[str, str], body: bytes) -> Wake:
        """What the webhook says.

        Args:
            headers: of the request, which know names in any case, or in lower case.
            body: as it was sent, byte by byte.

        Raises:
            RejectedWebhook: it is not of this cluster and these subscriptions, or old.
            DurableStreamError, httpx.HTTPError: the cluster does not tell its keys. Answer 503: it is sent again.
        """
        signature = headers.get("webhook-signature", "")
        parts = dict(part.partition("=")[::2] for part in signature.split(","))
        moment, name = parts.get("t", ""), parts.get("kid", "")
        if not _TIME.fullmatch(moment) or abs(self._now_s() - int(moment)) > WINDOW_S:
            raise RejectedWebhook("it has no signature, or one of another time: are the clocks right?")
        key = await self._key(name)
        try:
            key.verify(decode_base64url(parts.get("ed25519", "")), moment.encode() + b"." + body)
            wake = Wake(json.loads(body))
        except (InvalidSignature, ValueError, LookupError, TypeError):
            raise RejectedWebhook("it was changed on its way, or is of somebody else") from None
        if wake.subscription not in self._names:
            raise RejectedWebhook(f"it is of the subscription {wake.subscription!r}")
        return wake

    async def _key(self, name: str) -> Ed25519PublicKey:
        if self._is_due(name):
            async with self._asking:
                if self._is_due(name):
                    self._asked_s = self._now_s()
                    try:
                        self._keys = await self._ask()
                    except (DurableStreamError, httpx.HTTPError):
                        if name not in self._keys:
                            raise
        key = self._keys.get(name)
        if key is None:
            raise RejectedWebhook("it is signed with a key that this cluster does not have")
        return key

    def _is_due(self, name: str) -> bool:
        """Whether the keys are to be asked for."""
        for_s = self._now_s() - self._asked_s
        return for_s > (KEPT_S if name in self._keys else AGAIN_S)

    async def _ask(self) -> dict[str, Ed25519PublicKey]:
        if isinstance(self._source, str):
            async with httpx.AsyncClient() as client:
                keys = decode_jwks((await client.get(self._source)).raise_for_status().content)
        else:
            session = self._source.session
            keys = await session.transport.subscriptions.signing_keys(CallOptions(session.timeout()))
        return {key.id: Ed25519PublicKey.from_public_bytes(key.public_key) for key in keys}
