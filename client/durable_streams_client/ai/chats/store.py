"""The common properties of chats: their paths, titles and expiry, and the list of a tenant's chats.

A chat is the stream ``tenants/TENANT/PREFIX/ID``, whose metadata holds the title. Its other streams are under
``ID/-/``, which keeps them on the same shard. A chat is generating while one of those is open. Each open one has a
lease, so the cluster closes it after a crash of the backend.
"""

import contextlib
from collections.abc import Awaitable, Callable
from typing import TypedDict

from durable_streams_client._internal.retry import RequestKind
from durable_streams_client.ai.chats.chunks import JSON_TYPE, repair_surrogates
from durable_streams_client.ai.chats.errors import RequestError
from durable_streams_client.ai.chats.user_limits import Meter
from durable_streams_client.client import Client
from durable_streams_client.errors import (
    DurableStreamError,
    MetadataVersionMismatchError,
    StreamExistsError,
    StreamNotFoundError,
)
from durable_streams_client.paths import escape_segment, tenant_prefix, unescape_segment
from durable_streams_client.streams.producer import Producer, ProducerConfig
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.retry_loop import retry_request
from durable_streams_client.types import ListedStream, WriterLease

MAX_CHAT_ID_BYTES = 256
MAX_TITLE_CHARACTERS = 100
OPTIONAL_TIMEOUT_S = 5.0
"""The timeout of a request to the cluster that a page can do without. All others have the timeout of the client."""
CHILD_TTL_MARGIN_S = 60
"""The time by which a stream under a chat outlives the chat's own. The two are not renewed at the same moment."""
MAX_TTL_S = 10 * 365 * 24 * 3600
"""The longest TTL that the cluster accepts."""


class ChatSummary(TypedDict):
    """An entry of a tenant's chat list."""

    id: str
    """The chat ID."""
    title: str
    """The first 100 characters of the chat's first user message, unless a TypeScript backend has set another title."""
    is_generating: bool
    """Whether a response is in flight. It also becomes false after a crash of the backend."""
    updated_at_ms: int
    """The time of the last change, in Unix milliseconds. During a response, it is the time of its start."""


class Chat:
    """One operation's handle of a chat, which need not exist.

    Attributes:
        id: The chat ID.
        stream: The chat's own stream.
        meter: The page's request or the backend's own call, to which the operation is charged.
        timeout_s: The time for which the client retries a request.
    """

    def __init__(self, client: Client, chat_id: str, path: str, ttl_s: int | None, meter: Meter) -> None:
        self._client = client
        self._ttl_s = ttl_s
        self._child_prefix = f"{path}/-/"
        self.id = chat_id
        self.stream = client.stream(path, content_type=JSON_TYPE)
        self.meter = meter
        self.timeout_s = client.session.timeout(None)

    def child(self, name: str) -> Stream:
        """Return a stream under the chat."""
        return self._client.stream(self._child_prefix + name, content_type=JSON_TYPE)

    def create_producer(
        self, response_id: str, *, epoch: int, config: ProducerConfig, lease: WriterLease, stream_id: str
    ) -> Producer:
        """Create a producer that writes or stops a response in the chat's own stream, if that still has this ID."""
        return Producer(
            self._client.session,
            self.stream,
            response_id,
            epoch,
            # A response ID is random, so a duplicate first batch is a retry or a concurrent stop of that response.
            is_new_id=True,
            auto_claim=False,
            config=config,
            lease=lease,
            expected_stream_id=stream_id,
        )

    async def list_children(self, *, timeout_s: float) -> dict[str, ListedStream]:
        """Return the streams under the chat by their names."""
        listing = self._client.list(self._child_prefix, timeout_s=timeout_s)
        return {listed.path.removeprefix(self._child_prefix): listed async for listed in listing}

    async def retry_write(self, write: Callable[[], Awaitable[object]]) -> None:
        """Repeat an idempotent write until its outcome is known, for example after a leader change."""
        await retry_request(write, RequestKind.DEDUPLICATED_WRITE, loop_time() + self.timeout_s)

    async def create(self) -> None:
        """Create the chat's own stream unless it exists."""
        with contextlib.suppress(StreamExistsError):  # Another client created it with a different TTL.
            await self.retry_write(lambda: self.stream.create(ttl_s=self._ttl_s))

    async def set_title(self, text: str) -> None:
        """Store the text of the chat's first user message, and keep the other metadata, such as a share or a title.

        Call this after each commit, even if the title is unchanged: new metadata wakes the idle polls of all processes.
        """
        title = repair_surrogates(text[:MAX_TITLE_CHARACTERS])
        with contextlib.suppress(DurableStreamError):  # The message is stored, so its request must not fail.
            while True:
                head = await self.stream.head(timeout_s=OPTIONAL_TIMEOUT_S)
                metadata = {**head.metadata, "title": title}
                with contextlib.suppress(MetadataVersionMismatchError):
                    await self.stream.replace_metadata(
                        metadata, if_match=head.metadata_version, timeout_s=OPTIONAL_TIMEOUT_S
                    )
                    return

    async def delete(self) -> None:
        """Delete all streams of the chat, which also ends its response in flight."""
        # The chat's own stream goes first, so that a concurrent request cannot add a response after the listing.
        with contextlib.suppress(StreamNotFoundError):
            await self.stream.delete()
        await self._client.delete_prefix(self._child_prefix)


class ChatStore:
    """The chats of all tenants, for one frontend."""

    def __init__(self, client: Client, prefix: str, ttl_s: int | None) -> None:
        # Chats need leases, which other servers lack. A new client must not take a proxy's 404 for a deleted chat.
        client.session.expect_own_server()
        self._client = client
        self._prefix = prefix
        self._ttl_s = ttl_s

    def prefix_of(self, tenant: str) -> str:
        """Return the prefix of all streams of a tenant's chats."""
        return f"{tenant_prefix(tenant)}{self._prefix}/"

    def open(self, tenant: str, chat_id: object, meter: Meter | None = None) -> Chat:
        """Return a tenant's chat. This sends no request. Without a meter, no user is charged.

        Raises:
            RequestError: The chat ID is invalid.
        """
        if not (isinstance(chat_id, str) and 0 < len(chat_id.encode(errors="surrogatepass")) <= MAX_CHAT_ID_BYTES):
            raise RequestError(f"the chat ID must be a string of 1 to {MAX_CHAT_ID_BYTES} bytes")
        if "\n" in chat_id:  # The path parameters of Starlette's routes do not match it.
            raise RequestError("the chat ID must not contain a line feed")
        path = self.prefix_of(tenant) + escape_segment(chat_id)
        return Chat(self._client, chat_id, path, self._ttl_s, meter or Meter())

    async def list_chats(self, tenant: str) -> list[ChatSummary]:
        """Return the chats of a tenant that have messages, starting with the one that changed last."""
        prefix = self.prefix_of(tenant)
        streams = {listed.path.removeprefix(prefix): listed async for listed in self._client.list(prefix)}
        started_at_ms = {
            name.partition("/-/")[0]: listed.created_at_ms
            for name, listed in streams.items()
            if "/-/" in name and not listed.closed
        }
        chats = [
            ChatSummary(
                id=unescape_segment(name),
                title=listed.metadata.get("customTitle") or listed.metadata.get("title", ""),
                is_generating=name in started_at_ms,
                # A TanStack AI response appends each token to the chat's own stream.
                updated_at_ms=started_at_ms.get(name, listed.last_append_at_ms),
            )
            for name, listed in streams.items()
            if listed.last_append_at_ms is not None and "/" not in name
        ]
        return sorted(chats, key=lambda chat: chat["updated_at_ms"], reverse=True)


def child_ttl_s(chat_ttl_s: int | None) -> int | None:
    """Return the TTL of a stream that must not expire before its chat."""
    return min(chat_ttl_s + CHILD_TTL_MARGIN_S, MAX_TTL_S) if chat_ttl_s else None
