"""The part of a chat backend that does not depend on the frontend: dispatch, long polls, the list and shutdown."""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress
from enum import Enum
from http import HTTPStatus
from types import TracebackType
from typing import Self

from starlette.requests import Request
from starlette.responses import Response

from durable_streams_client.ai.chats.answer_writer import (
    DRAIN_TIMEOUT_S,
    FLUSH_INTERVAL_S,
    LEASE_DURATION_S,
    ResponseWriter,
    format_default_error,
)
from durable_streams_client.ai.chats.chunks import JSON_TYPE
from durable_streams_client.ai.chats.errors import NO_STORE, RequestError, UserLimitError, to_error_response
from durable_streams_client.ai.chats.file_urls import parse_file_origins
from durable_streams_client.ai.chats.lifetime import set_chat_lifetime
from durable_streams_client.ai.chats.listings import ChatList, SharedListings
from durable_streams_client.ai.chats.routes import RouteContext, Routes, find_route
from durable_streams_client.ai.chats.store import Chat, ChatStore, ChatSummary
from durable_streams_client.ai.chats.user_limits import ChatLimits, MeteredResponse, UserLimits
from durable_streams_client.ai.chats.watcher import ChatWatcher
from durable_streams_client.client import Client
from durable_streams_client.errors import (
    ChatBusyError,
    DurableStreamError,
)

POLL_TIMEOUT_S = 15.0
"""The longest wait of a long poll. The next poll authenticates the user again."""
LIST_LINGER_S = 1.0
"""The time for which a list stays watched after a poll, so that the page's next poll can use the kept listing."""


class OwnTenant(Enum):
    """The default of ``tenant``. It is not None, so that a login without a tenant is an error."""

    USER = "user"


class ChatBackend:
    """The stored chats of all tenants, for one frontend. Any process of the application can serve any request."""

    _default_prefix: str

    def __init__(
        self,
        client: Client,
        *,
        prefix: str | None = None,
        ttl_s: int | None = None,
        limits: ChatLimits | None = None,
        file_origins: Collection[str] = (),
        flush_interval_s: float = FLUSH_INTERVAL_S,
        drain_timeout_s: float = DRAIN_TIMEOUT_S,
        lease_duration_s: float = LEASE_DURATION_S,
        format_error: Callable[[Exception], str] = format_default_error,
        require_finish_reason: bool = True,
    ) -> None:
        """Configure how chats are stored.

        Args:
            client: The client for the cluster.
            prefix: A chat's stream is ``tenants/TENANT/PREFIX/CHAT_ID``. Defaults to ``chats`` for ``AiSdkChats``,
                and to ``sessions`` for ``TanStackChats``, as in TypeScript.
            ttl_s: The time after its last read or append at which a new chat expires, in seconds. None means never.
            limits: The limits of each user, if they differ from the defaults.
            file_origins: The origins of the file URLs that a page may supply, such as ``https://files.example.com``.
                A framework or the provider downloads these files. By default, a page can supply only ``data:`` URLs.
            flush_interval_s: The interval at which the deltas of all responses are sent together, in seconds. The first
                token and all chunks other than deltas are sent at once. With 0, every delta is.
            drain_timeout_s: How long exiting the context waits for responses in flight, in seconds. Responses that are
                still running then fail.
            lease_duration_s: How long after the death of this process its responses end with an error, in seconds.
                They also fail if the event loop is blocked for about this long.
            format_error: A function that converts an exception to the error text for readers. The default returns a
                generic message, because exceptions can contain secrets, except for an ``UnsupportedPartError``. If the
                source yields an error event, the function receives its text as a ``ModelError``.
            require_finish_reason: Whether a truncated source fails its response, such as one that starts a run or a
                step and does not end it. With False, such an answer looks complete.
        """
        self._file_origins = parse_file_origins(file_origins)
        self._writer = ResponseWriter(
            flush_interval_s,
            drain_timeout_s,
            lease_duration_s,
            format_error,
            require_finish_reason=require_finish_reason,
        )
        self._client = client
        self._prefix = prefix or self._default_prefix
        self._store = ChatStore(client, self._prefix, ttl_s)
        self._ttl_s = ttl_s
        self._limits = UserLimits(limits or ChatLimits())
        self._watcher = ChatWatcher(client)
        self._listings = SharedListings(self._store, self._watcher)
        self._polls: set[asyncio.Timeout] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for poll in self._polls:
            if not poll.expired():
                poll.reschedule(0)
        await self._writer.close()
        await self._listings.close()
        await self._watcher.close()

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

    async def set_lifetime(self, chat_id: str, ttl_s: int | None, *, tenant: str) -> None:
        """Replace the TTL of a chat and its answers, including later ones.

        Args:
            chat_id: The chat ID.
            ttl_s: The new TTL in seconds, which counts from this call. None keeps the chat forever.
            tenant: The owner of the chat.

        Raises:
            ValueError: The chat ID or the TTL is invalid.
            StreamNotFoundError: The chat does not exist.
            DurableStreamError: The change may be incomplete. Repeat the call.
        """
        await set_chat_lifetime(self._store.open(tenant, chat_id), ttl_s)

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

    async def _dispatch(self, request: Request, routes: Routes, user: str | None, tenant: str | OwnTenant) -> Response:
        """Serve a request with a frontend's routes, or with those for the list and the deletion."""
        serving = self._serve(request, {"GET /": self._serve_list, "DELETE /:id": self._delete, **routes}, user, tenant)
        if request.method == "GET":
            return await serving
        # A web server that shuts down cancels its requests. One that is about to start a response must continue.
        return await asyncio.shield(self._writer.run_in_background(serving, "chat request"))

    async def _serve(self, request: Request, routes: Routes, user: str | None, tenant: str | OwnTenant) -> Response:
        try:
            pattern, params = find_route(routes, request)
            tenant, user = _validate_login(tenant, user)
            is_urgent = request.method == "DELETE" or "/stop" in pattern
            async with self._limits.admit(tenant, user, is_urgent=is_urgent) as meter:
                return await routes[pattern](RouteContext(request, params, tenant, user, meter))
        except (RequestError, ChatBusyError, UserLimitError, DurableStreamError) as error:
            return to_error_response(error)

    def _open_chat(self, context: RouteContext) -> Chat:
        return self._store.open(context.tenant, context.params["id"], context.meter)

    def _require_open(self) -> None:
        if self._writer.is_shutting_down:
            raise RequestError("The server is shutting down. Try again.", HTTPStatus.SERVICE_UNAVAILABLE)

    @asynccontextmanager
    async def _long_poll(self, context: RouteContext) -> AsyncIterator[None]:
        """Leave the block at the timeout of a long poll, when the page disconnects, or when a shutdown begins."""
        self._require_open()
        context.meter.mark_waiting()  # After a change, the next polls of all pages arrive together.
        with suppress(TimeoutError):
            async with asyncio.timeout(POLL_TIMEOUT_S) as poll:
                self._polls.add(poll)
                watching = asyncio.create_task(_end_on_disconnect(context.request, poll))
                try:
                    yield
                except asyncio.CancelledError:
                    # uvicorn cancels the polls of open pages before the application's shutdown begins.
                    # It would log a traceback for each one, and respond with status 500.
                    if poll.expired():
                        raise
                finally:
                    self._polls.remove(poll)
                    watching.cancel()

    async def _delete(self, context: RouteContext) -> Response:
        await self._open_chat(context).delete()
        return Response(None, HTTPStatus.NO_CONTENT, NO_STORE)

    async def _serve_list(self, context: RouteContext) -> Response:
        """Respond with a tenant's chats. With ``after``, first wait until the list has another version."""
        version = context.query("after")
        if not version:
            return _to_list_response(context, await self._listings.read(context.tenant))
        count_at_arrival = self._listings.started_count
        async with self._long_poll(context):
            with self._watcher.register(self._store.prefix_of(context.tenant), LIST_LINGER_S) as waiter:
                while True:
                    if chat_list := await self._listings.read_changed(context.tenant, version, count_at_arrival):
                        return _to_list_response(context, chat_list)
                    await waiter.wait()
                    await context.meter.throttle()
        return Response(None, HTTPStatus.NO_CONTENT, NO_STORE)


def _to_list_response(context: RouteContext, chat_list: ChatList) -> Response:
    context.meter.add_memory(chat_list.body)
    return MeteredResponse(context.meter, chat_list.body, HTTPStatus.OK, NO_STORE, JSON_TYPE)


async def _end_on_disconnect(request: Request, poll: asyncio.Timeout) -> None:
    while (await request.receive())["type"] != "http.disconnect":
        continue
    if not poll.expired():
        poll.reschedule(0)


def _validate_login(tenant: str | OwnTenant, user: str | None) -> tuple[str, str]:
    """Return the tenant and the user of a request."""
    if not user:
        raise RequestError("You are not signed in.", HTTPStatus.UNAUTHORIZED)
    if tenant is OwnTenant.USER:
        tenant = user
    if not (isinstance(user, str) and isinstance(tenant, str) and tenant):
        raise TypeError(f"the user and the tenant must be non-empty strings, got {user!r} and {tenant!r}")
    return tenant, user
