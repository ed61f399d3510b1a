"""The errors that a page can cause, and their responses."""

import logging
import math
from http import HTTPStatus

from starlette.responses import PlainTextResponse, Response

from durable_streams_client.errors import (
    ChatBusyError,
    LeaseExpiredError,
    OutcomeUnknownError,
    OverloadedError,
    QuotaExceededError,
    ResultTooLargeError,
    RetentionGoneError,
    StorageFullError,
    StreamFullError,
    StreamNotFoundError,
    TooLargeError,
    UnavailableError,
)

log = logging.getLogger(__name__)

NO_STORE = {"Cache-Control": "no-store"}
UNAVAILABLE_TEXT = "The chat storage is unavailable. Try again."
UNWRITABLE_CHAT_ERRORS = (QuotaExceededError, StreamFullError, TooLargeError, StreamNotFoundError, RetentionGoneError)
"""The errors of a write to a chat that is full or deleted."""


class RequestError(ValueError):
    """A browser's request that is invalid or conflicts with the stored chat. The browser receives the message."""

    def __init__(self, message: str, status: int = HTTPStatus.BAD_REQUEST) -> None:
        super().__init__(message)
        self.status = status


class UserLimitError(Exception):
    """A user has reached a limit. The browser receives the message."""


def to_refusal(result: object) -> Response | None:
    """Return the response with which ``before_send`` has refused a request, or None if it has accepted the request.

    Raises:
        TypeError: The result is neither. A framework would send a value such as False with status 200.
    """
    if result is None:
        return None
    if not isinstance(result, Response):
        raise TypeError(f"before_send must return a Response to refuse, or None to accept; got {type(result).__name__}")
    if result.status_code == HTTPStatus.NOT_FOUND:
        # A page would otherwise take it for a proxy's response, and keep the refused message.
        result.headers.update(NO_STORE)
    return result


def to_error_response(error: Exception) -> Response:
    """Return the response for an error. Raise the error again if it is a fault of the backend, such as a wrong key."""
    match error:
        case RequestError():
            return _text_response(str(error), error.status)
        case ChatBusyError():
            return _text_response(str(error), HTTPStatus.LOCKED)
        case UserLimitError():
            return _text_response(str(error), HTTPStatus.TOO_MANY_REQUESTS, retry_after_s=1)
        case StreamNotFoundError() | RetentionGoneError():
            return _text_response("The chat was deleted.", HTTPStatus.CONFLICT)
        case TooLargeError() | ResultTooLargeError() | StreamFullError():
            return _text_response("The message or the chat is too large.", HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
        case QuotaExceededError():
            return _text_response("The storage quota is exhausted.", HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
        case UnavailableError() | OutcomeUnknownError() | StorageFullError() | LeaseExpiredError():
            log.error("chat storage is unavailable", extra={"fields": {"error": str(error)}})
            return _text_response(UNAVAILABLE_TEXT, HTTPStatus.SERVICE_UNAVAILABLE, retry_after_s=1)
        case OverloadedError():
            text = "The server is overloaded, or a rate limit is exceeded."
            return _text_response(text, HTTPStatus.TOO_MANY_REQUESTS, retry_after_s=error.retry_after_s)
        case _:
            raise error


def _text_response(text: str, status: int, *, retry_after_s: float | None = None) -> Response:
    headers = {**NO_STORE, "X-Content-Type-Options": "nosniff"}
    if retry_after_s is not None:
        headers["Retry-After"] = str(math.ceil(retry_after_s))
    return PlainTextResponse(text.encode(errors="replace"), status, headers)
