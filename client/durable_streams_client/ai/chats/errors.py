"""The errors that a page can cause."""

from http import HTTPStatus

from starlette.responses import Response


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
    if result is None or isinstance(result, Response):
        return result
    raise TypeError(f"before_send must return a Response to refuse, or None to accept; got {type(result).__name__}")
