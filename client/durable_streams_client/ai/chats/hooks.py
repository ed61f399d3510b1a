"""The functions of an application that a chat backend calls, and what they receive."""

from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import Any, Literal, TypedDict

from starlette.requests import Request
from starlette.responses import Response

from durable_streams_client.ai.chats.chunks import ResponseSource

Status = Literal["finished", "stopped", "failed"]


@dataclass(frozen=True, kw_only=True)
class GenerateContext:
    """The argument of ``generate``.

    Attributes:
        messages: The stored conversation, in the frontend's ``UIMessage`` format.
        chat_id: The chat ID.
        tenant: The owner of the chat.
        user: The user who has sent the request, or on whose behalf the backend answers.
        body: The request's JSON, with any fields that the page has added. Do not trust it.
        request: The request, whose body has been read. If ``recover`` or ``complete_answer`` has started the
            response, it is None, and ``body`` is empty.
        question_id: The ID of the last stored user message, for ``complete_answer``. Only ``AiSdkChats`` sets it.
    """

    messages: list[dict[str, Any]]
    chat_id: str
    tenant: str
    user: str
    body: dict[str, Any]
    request: Request | None
    question_id: str = ""


@dataclass(frozen=True, kw_only=True)
class SendContext:
    """The argument of ``before_send``.

    Attributes:
        new_messages: The user messages that are new or changed. A regeneration or a continuation has none.
        chat_id: The chat ID.
        tenant: The owner of the chat.
        user: The user who has sent the request.
        body: The request's JSON. Do not trust it.
        request: The request, whose body has been read.
    """

    new_messages: list[dict[str, Any]]
    chat_id: str
    tenant: str
    user: str
    body: dict[str, Any]
    request: Request


class Origin(TypedDict):
    """The fields that ``GenerateContext`` and ``SendContext`` share."""

    chat_id: str
    tenant: str
    user: str
    body: dict[str, Any]
    request: Any


Generate = Callable[[GenerateContext], ResponseSource]
BeforeSend = Callable[[SendContext], Awaitable[Response | None] | Response | None]


@dataclass(frozen=True)
class Hooks[FinishContext]:
    """The arguments of ``dispatch_request`` that concern a new response."""

    generate: Generate
    client_tools: Collection[str] = ()
    before_send: BeforeSend | None = None
    on_finish: Callable[[FinishContext], object] | None = None

    def __post_init__(self) -> None:
        # In a string, every substring would count as the name of a tool.
        if isinstance(tools := self.client_tools, str):
            raise TypeError(f"client_tools must be a collection of names, such as [{tools!r}], not a string")
