"""The interface and the common code of the chat backends for all frontends."""

import contextlib
import functools
import math
from abc import ABC, abstractmethod
from collections.abc import AsyncIterable, Awaitable, Callable, Collection, Coroutine
from http import HTTPStatus
from typing import Any, ParamSpec, TypedDict

from starlette.responses import PlainTextResponse, Response

from durable_streams_client._internal.retry import RequestKind
from durable_streams_client.ai.chat_limits import WRITE_COST_S, ChatLimits
from durable_streams_client.ai.chunks import JSON_TYPE, encode_chunk, repair_surrogates
from durable_streams_client.ai.user_limits import UserLimitError
from durable_streams_client.ai.writer import (
    DRAIN_TIMEOUT_S,
    FLUSH_INTERVAL_S,
    LEASE_DURATION_S,
    NO_STORE,
    ResponseWriter,
    format_default_error,
)
from durable_streams_client.client import Client
from durable_streams_client.errors import (
    DurableStreamError,
    OverloadedError,
    QuotaExceededError,
    ResultTooLargeError,
    StreamExistsError,
    StreamFullError,
    StreamNotFoundError,
    TooLargeError,
)
from durable_streams_client.paths import escape_segment, tenant_prefix, unescape_segment
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.retry_loop import retry_request

P = ParamSpec("P")
Generate = Callable[[list[dict[str, Any]]], AsyncIterable[Any]]
"""A function that takes a chat's messages and returns the chunks of the response."""

MAX_CHAT_BYTES = 64 * 1024 * 1024
"""The size beyond which a chat accepts no more requests, because each request holds the whole chat in memory."""
MAX_CHAT_ID_BYTES = 256
MAX_TITLE_CHARACTERS = 100
MAX_DEPTH = 100
"""The maximum nesting of a request. A much deeper message would exceed the recursion limit whenever it is read."""
WRITE_TIMEOUT_S = 5.0
"""The timeout of a write. It outlasts an election, and bounds the wait of a user who is rate-limited."""


class ChatSummary(TypedDict):
    """An entry of a tenant's chat list."""

    id: str
    """The chat ID."""
    title: str
    """The first 100 characters of the chat's first user message."""
    updated_at_ms: int
    """The time of the last change, in Unix milliseconds."""


class RequestError(ValueError):
    """A browser's request that is invalid or conflicts with the stored chat. The browser receives the message."""

    def __init__(self, message: str, status: int = HTTPStatus.BAD_REQUEST) -> None:
        super().__init__(message)
        self.status = status


def validate_messages(messages: Any, is_message: Callable[[Any], bool]) -> None:
    """Raise ``RequestError`` unless a value is a non-empty list of messages that can be stored and read again."""
    if not (isinstance(messages, list) and messages and all(map(is_message, messages))):
        raise RequestError('"messages" must be a non-empty array of UI messages, each with "id", "role" and "parts"')
    require_distinct_ids(messages)
    # The encoder holds the GIL, so one call for a large chat would stall the event loop even from a thread.
    for message in messages:
        validate_json({"messages": [message]})


def require_distinct_ids(messages: list[Any]) -> None:
    """Raise ``RequestError`` if two messages have the same ID."""
    if len({message["id"] for message in messages}) < len(messages):
        raise RequestError("each message must have a different ID")


def validate_json(request: dict[str, Any]) -> None:
    """Raise ``RequestError`` if a request is too deeply nested, or has a value that JSON cannot represent."""
    if exceeds_depth(request, MAX_DEPTH):
        raise RequestError(f"the request must not be nested more than {MAX_DEPTH} levels deep")
    try:
        encode_chunk(request)
    except ValueError as error:
        raise RequestError(f"the request is not valid JSON: {error}") from error


def validate_client_tools(client_tools: Collection[str]) -> None:
    """Raise ``TypeError`` for a string, in which every substring would count as the name of a tool."""
    if isinstance(client_tools, str):
        raise TypeError(f"client_tools must be a collection of names, such as [{client_tools!r}], not a string")


def exceeds_depth(value: Any, depth: int) -> bool:
    """Return whether a JSON value is nested more than ``depth`` levels deep."""
    if not isinstance(value, dict | list | tuple):
        return False
    children = value.values() if isinstance(value, dict) else value
    return depth == 0 or any(exceeds_depth(child, depth - 1) for child in children)


def to_refusal(result: object) -> Response | None:
    """Return the response with which ``before_send`` has refused a request, or None if it has accepted the request.

    Raises:
        TypeError: The result is neither. A framework would send a value such as False with status 200.
    """
    if result is None or isinstance(result, Response):
        return result
    raise TypeError(f"before_send must return a Response to refuse, or None to accept; got {type(result).__name__}")


def route(handler: Callable[P, Awaitable[Response]]) -> Callable[P, Coroutine[Any, Any, Response]]:
    """Decorate a handler, so that the errors that a user can cause become 4xx responses."""

    @functools.wraps(handler)
    async def handle(*args: P.args, **kwargs: P.kwargs) -> Response:
        try:
            return await handler(*args, **kwargs)
        except RequestError as error:
            return PlainTextResponse(str(error), error.status, NO_STORE)
        except UserLimitError as error:
            return PlainTextResponse(str(error), 429, {**NO_STORE, "Retry-After": "1"})
        except StreamNotFoundError:
            return PlainTextResponse("The chat was deleted.", 409, NO_STORE)
        except (TooLargeError, ResultTooLargeError, StreamFullError):
            return PlainTextResponse("The message or the chat is too large.", 413, NO_STORE)
        except QuotaExceededError:
            return PlainTextResponse("The storage quota is exhausted.", 413, NO_STORE)
        except OverloadedError as error:
            headers = {**NO_STORE, "Retry-After": str(math.ceil(error.retry_after_s))}
            return PlainTextResponse("The server is overloaded, or a rate limit is exceeded.", 429, headers)

    return handle


class ChatBackend(ResponseWriter, ABC):
    """The stored chats of all tenants, for one frontend. Any process of the application can serve any request."""

    _default_prefix: str

    def __init__(
        self,
        client: Client,
        *,
        prefix: str | None = None,
        ttl_s: int | None = None,
        flush_interval_s: float = FLUSH_INTERVAL_S,
        drain_timeout_s: float = DRAIN_TIMEOUT_S,
        lease_duration_s: float = LEASE_DURATION_S,
        format_error: Callable[[Exception], str] = format_default_error,
    ) -> None:
        """Configure how chats are stored.

        Args:
            client: The client for the cluster.
            prefix: A chat's stream is ``tenants/TENANT/PREFIX/CHAT_ID``. Defaults to ``chats`` for
                ``UIMessageStreams``, and to ``sessions`` for ``ChatSessions``.
            ttl_s: The time after its last read or append at which a chat expires, in seconds. None means never.
            flush_interval_s: The interval at which the deltas of all responses are sent together, in seconds. The first
                token and all chunks other than deltas are sent at once. With 0, every delta is.
            drain_timeout_s: How long exiting the context waits for responses in flight, in seconds. Responses that are
                still running are then stopped.
            lease_duration_s: How long after the death of this process its responses end with an error, in seconds.
            format_error: A function that converts an exception to the error text for readers. The default returns a
                generic message, because exceptions can contain secrets, except for an ``UnsupportedPartError``. If the
                source yields an error event, the function receives its text as a ``ModelError``.
        """
        super().__init__(flush_interval_s, drain_timeout_s, lease_duration_s, format_error)
        self._client = client
        self._prefix = prefix or self._default_prefix
        self._ttl_s = ttl_s
        self._limits = ChatLimits()

    @abstractmethod
    async def send_response(
        self, chat_id: str, body: Any, generate: Generate, *, tenant: str, client_tools: Collection[str] = ()
    ) -> Response:
        """Store the conversation that the page shows, and write the model's response in the background.

        The page may supply results only for the tools that ``client_tools`` names.
        """

    @abstractmethod
    async def history_response(self, chat_id: str, *, tenant: str) -> Response:
        """Return the initial state of a page."""

    @abstractmethod
    async def messages(self, chat_id: str, *, tenant: str) -> list[dict[str, Any]]:
        """Return a chat's messages in the frontend's format."""

    @abstractmethod
    async def removed_messages(self, chat_id: str, *, tenant: str) -> list[dict[str, Any]]:
        """Return the stored messages and versions that are no longer in the conversation."""

    @abstractmethod
    async def update_messages(
        self, chat_id: str, update: Callable[[list[dict[str, Any]]], list[dict[str, Any]]], *, tenant: str
    ) -> None:
        """Replace a chat's messages atomically with the result of ``update``, and retry after a conflict."""

    @abstractmethod
    async def stop_response(self, chat_id: str, response_id: str, *, tenant: str) -> Response:
        """Stop one response, regardless of which process writes it."""

    @route
    async def delete_response(self, chat_id: str, *, tenant: str) -> Response:
        """Serve a page's request to delete a chat, with ``delete_chat``.

        Args:
            chat_id: The chat ID.
            tenant: The owner of the chat.

        Returns:
            An empty response with status 204, even if the chat does not exist.

        Raises:
            DurableStreamError: A stream could not be deleted. Repeat the call to delete the rest.
        """
        async with self._limits.admit(tenant, WRITE_COST_S):
            await self.delete_chat(chat_id, tenant=tenant)
        return Response(None, 204, NO_STORE)

    async def delete_chat(self, chat_id: str, *, tenant: str) -> None:
        """Delete a chat with all of its streams, which also cancels its response in flight.

        Args:
            chat_id: The chat ID. The chat need not exist.
            tenant: The owner of the chat.

        Raises:
            ValueError: The chat ID is invalid.
            DurableStreamError: A stream could not be deleted. Repeat the call to delete the rest.
        """
        path = self.stream_path(chat_id, tenant=tenant)
        # The chat's own stream goes first, so that a concurrent request cannot add a response after the listing.
        with contextlib.suppress(StreamNotFoundError):
            await self._client.stream(path).delete()
        await self._client.delete_prefix(f"{path}/-/")

    async def list_chats(self, *, tenant: str) -> list[ChatSummary]:
        """List a tenant's chats without reading them.

        Args:
            tenant: The owner of the chats.

        Returns:
            The chats that have messages, starting with the one that changed last.

        Raises:
            DurableStreamError: The streams could not be listed.
        """
        prefix = f"{tenant_prefix(tenant)}{self._prefix}/"
        chats = [
            ChatSummary(
                id=unescape_segment(segment),
                title=listed.metadata.get("title", ""),
                updated_at_ms=listed.last_append_at_ms,
            )
            async for listed in self._client.list(prefix)
            if listed.last_append_at_ms is not None and "/" not in (segment := listed.path.removeprefix(prefix))
        ]
        return sorted(chats, key=lambda chat: chat["updated_at_ms"], reverse=True)

    def stream_path(self, chat_id: str, *, tenant: str) -> str:
        """Return the path of a chat's stream, without percent-encoding.

        Args:
            chat_id: The chat ID.
            tenant: The owner of the chat.

        Returns:
            ``tenants/TENANT/PREFIX/CHAT_ID``. An ID that is not one valid path segment, such as ``a/b``, is escaped.

        Raises:
            ValueError: The tenant is empty, or the chat ID is not a string of 1 to 256 bytes.
        """
        if not (isinstance(chat_id, str) and 0 < len(chat_id.encode(errors="surrogatepass")) <= MAX_CHAT_ID_BYTES):
            raise RequestError(f"the chat ID must be a string of 1 to {MAX_CHAT_ID_BYTES} bytes")
        return f"{tenant_prefix(tenant)}{self._prefix}/{escape_segment(chat_id)}"

    def _chat_stream(self, chat_id: str, tenant: str) -> Stream:
        return self._client.stream(self.stream_path(chat_id, tenant=tenant), content_type=JSON_TYPE)

    async def _create_chat(self, stream: Stream) -> None:
        with contextlib.suppress(StreamExistsError):  # Another client created it with a different TTL.
            await retry_write(lambda: stream.create(ttl_s=self._ttl_s, timeout_s=WRITE_TIMEOUT_S))

    async def _set_title(self, stream: Stream, text: str) -> None:
        """Store the text of a chat's first user message for ``list_chats``.

        Call this after each commit, even if the title is unchanged: new metadata wakes the idle polls of all processes.
        """
        title = repair_surrogates(text[:MAX_TITLE_CHARACTERS])
        with contextlib.suppress(DurableStreamError):  # The message is stored, so its request must not fail.
            await stream.replace_metadata({"title": title}, timeout_s=WRITE_TIMEOUT_S)


async def retry_write(write: Callable[[], Awaitable[object]]) -> None:
    """Repeat an idempotent write until its outcome is known, for example after a leader change."""
    await retry_request(write, RequestKind.DEDUPLICATED_WRITE, loop_time() + WRITE_TIMEOUT_S)
