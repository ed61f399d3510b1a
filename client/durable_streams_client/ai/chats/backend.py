"""The interface and the common code of the chat backends for all frontends."""

import functools
import math
from abc import ABC, abstractmethod
from collections.abc import AsyncIterable, Awaitable, Callable, Collection, Coroutine
from types import TracebackType
from typing import Any, ParamSpec, Self

from starlette.responses import PlainTextResponse, Response

from durable_streams_client.ai.chats.answer_writer import (
    DRAIN_TIMEOUT_S,
    FLUSH_INTERVAL_S,
    LEASE_DURATION_S,
    NO_STORE,
    ResponseWriter,
    format_default_error,
)
from durable_streams_client.ai.chats.errors import RequestError, UserLimitError
from durable_streams_client.ai.chats.store import ChatStore, ChatSummary
from durable_streams_client.ai.chats.user_limits import WRITE_COST_S, ChatLimits
from durable_streams_client.client import Client
from durable_streams_client.errors import (
    OverloadedError,
    QuotaExceededError,
    ResultTooLargeError,
    StreamFullError,
    StreamNotFoundError,
    TooLargeError,
)

P = ParamSpec("P")
Generate = Callable[[list[dict[str, Any]]], AsyncIterable[Any]]
"""A function that takes a chat's messages and returns the chunks of the response."""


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


class ChatBackend(ABC):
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
        self._writer = ResponseWriter(flush_interval_s, drain_timeout_s, lease_duration_s, format_error)
        self._client = client
        self._store = ChatStore(client, prefix or self._default_prefix, ttl_s)
        self._ttl_s = ttl_s
        self._limits = ChatLimits()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._writer.close()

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
        await self._store.open(tenant, chat_id).delete()

    async def list_chats(self, *, tenant: str) -> list[ChatSummary]:
        """List a tenant's chats without reading them.

        Args:
            tenant: The owner of the chats.

        Returns:
            The chats that have messages, starting with the one that changed last.

        Raises:
            DurableStreamError: The streams could not be listed.
        """
        return await self._store.list_chats(tenant)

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
        return self._store.open(tenant, chat_id).stream.path
