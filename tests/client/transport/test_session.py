"""The timeout that each SDK call passes to the transport."""

from collections.abc import Awaitable, Callable
from typing import Any, NoReturn

import pytest

from durable_streams_client import Claim, Client
from durable_streams_client.types import ReadBounds, SubscriptionLeaseGrant, SubscriptionLeaseRef
from tests.client.fake_transport import make_client

Call = Callable[[Client, float | None], Awaitable[object]]


class Called(Exception):
    """An exception that carries the timeout of the first transport call."""


class Interceptor:
    """A transport on which every operation raises ``Called``."""

    def prepare(self) -> None:
        pass

    def __getattr__(self, name: str) -> Interceptor:
        return self

    def __call__(self, *arguments: Any, **_: Any) -> NoReturn:
        last = arguments[-2] if isinstance(arguments[-1], ReadBounds) else arguments[-1]
        raise Called(getattr(last, "timeout_s", last))


def claim(client: Client) -> Claim:
    return Claim(client.session, SubscriptionLeaseGrant(SubscriptionLeaseRef("s", "wake", 1, "token"), (), 30))


CALLS: dict[str, Call] = {
    "list": lambda client, t: anext(client.list(timeout_s=t)),
    "create": lambda client, t: client.stream("s").create(timeout_s=t),
    "fork": lambda client, t: client.stream("s").fork("f", timeout_s=t),
    "append": lambda client, t: client.stream("s", content_type="text/plain").append("x", timeout_s=t),
    "append of unknown type": lambda client, t: client.stream("s").append("x", timeout_s=t),
    "close": lambda client, t: client.stream("s").close(timeout_s=t),
    "delete": lambda client, t: client.stream("s").delete(timeout_s=t),
    "head": lambda client, t: client.stream("s").head(timeout_s=t),
    "read": lambda client, t: client.stream("s").read(timeout_s=t),
    "list subscriptions": lambda client, t: client.subscriptions(timeout_s=t),
    "create pull-wake subscription": lambda client, t: client.subscription("s").create("*", timeout_s=t),
    "create webhook subscription": lambda client, t: client.subscription("s").create("*", webhook="url", timeout_s=t),
    "read subscription": lambda client, t: client.subscription("s").read(timeout_s=t),
    "delete subscription": lambda client, t: client.subscription("s").delete(timeout_s=t),
    "link": lambda client, t: client.subscription("s").link("a", timeout_s=t),
    "unlink": lambda client, t: client.subscription("s").unlink("a", timeout_s=t),
    "claim": lambda client, t: client.subscription("s").claim("worker", timeout_s=t),
    "ack": lambda client, t: claim(client).ack({}, timeout_s=t),
    "release": lambda client, t: claim(client).release(timeout_s=t),
}


@pytest.mark.parametrize("name", CALLS)
async def test_only_none_selects_the_default_timeout(name: str) -> None:
    client = make_client(Interceptor())
    for timeout_s, expected in ((None, 30), (0, 0), (1.5, 1.5)):
        with pytest.raises(Called) as called:
            await CALLS[name](client, timeout_s)
        assert called.value.args == (expected,)
