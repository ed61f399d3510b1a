"""The rules for a chat that several members of a tenant use.

A response belongs to the user whose request has started it, because its tools run under that user's name. Another
member's request does not interrupt it, and does not continue it without a decision by that member.
"""

from http import HTTPStatus

from durable_streams_client.ai.chats.errors import RequestError


class ForeignAnswerError(RequestError):
    """A request would continue another member's answer."""

    def __init__(self) -> None:
        super().__init__("This answer belongs to another member. Send a new message instead.", HTTPStatus.FORBIDDEN)


def is_own_response(stored_user: str | None, user: str) -> bool:
    """Return whether a response belongs to a user. One that was stored without a user belongs to every member."""
    return stored_user is None or stored_user == user
