"""What is asked of subscriptions, over HTTP, and what the answers mean (PROTOCOL 6, 7). Pure."""

import json
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import quote

from durable_streams_client import errors
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.types import ControlReply, ControlRequest

PREFIX = "__ds/"
"""Below the URL of streams."""
_ROUTES: Mapping[str, tuple[str, str]] = {
    "list": ("GET", ""),
    "create": ("PUT", ""),
    "read": ("GET", ""),
    "delete": ("DELETE", ""),
    "link": ("POST", "/streams"),
    "unlink": ("DELETE", "/streams/"),
    "claim": ("POST", "/claim"),
    "report": ("POST", "/ack"),
    "release": ("POST", "/release"),
}


def quoted(path: str) -> str:
    """As it stands in a URL: the name of a subscription may have a slash, and is encoded here.

    Raises BadRequestError: it has a part that is a way up, and would lead to another one.
    """
    if not {".", ".."}.isdisjoint(path.split("/")):
        raise errors.BadRequestError(f"{path!r} has a '.' or '..' segment", "path")
    return path if path.startswith(PREFIX) else quote(path)


def is_refusal(path: str, status: int) -> bool:
    """Whether an answer is what subscriptions say, and not what a server cannot do now."""
    return path.startswith(PREFIX) and 400 <= status < 500 and status != 429


def requests(request: ControlRequest) -> list[tuple[str, str, bytes]]:
    """Method, path below the URL of streams, and body of each request that it takes."""
    if request.operation == "keys":
        return [("GET", f"{PREFIX}jwks.json", b"")]
    method, rest = _ROUTES[request.operation]
    at = f"{PREFIX}subscriptions"
    if request.operation != "list":
        at += f"/{quote(request.subscription, safe='')}{rest}"
    if request.operation != "unlink":
        return [(method, at, request.body)]
    return [(method, at + quote(path), b"") for path in json.loads(request.body)["streams"]]


def answer(reply: ControlReply) -> Any:
    """What was told; None: nothing, which is a success. Raises DurableStreamError."""
    if reply.status < 300:
        return json.loads(reply.body) if reply.body else None
    try:
        error = json.loads(reply.body)["error"]
        code, message = str(error["code"]), str(error.get("message", error["code"]))
    except (ValueError, LookupError, TypeError):
        raise DurableStreamError(f"the server answered {reply.status}: does it know subscriptions?") from None
    make = _ERRORS.get(code)
    if make is not None:
        raise make(message, error)
    match reply.status:
        case 400:
            raise errors.BadRequestError(message, code=code.lower())
        case 401:
            raise errors.AuthenticationError(message)
        case 403:
            raise errors.PermissionDeniedError(message)
        case _:
            raise errors.SubscriptionError(message)


_ERRORS: Mapping[str, Callable[[str, Any], DurableStreamError]] = {
    "SUBSCRIPTION_NOT_FOUND": lambda message, _: errors.SubscriptionNotFoundError(message),
    "SUBSCRIPTION_ALREADY_EXISTS": lambda message, _: errors.SubscriptionExistsError(message),
    "NO_PENDING_WORK": lambda message, _: errors.NoWorkError(message),
    "ALREADY_CLAIMED": lambda message, error: errors.ClaimedError(message, str(error.get("current_holder", ""))),
    "FENCED": lambda message, _: errors.WorkLostError(message),
}
