"""Changes of a chat's lifetime. A response must not expire before the log that refers to it.

A change extends the responses, changes the log, and then gives the responses their final TTL. A writer compares its new
response with the log before the log refers to it. Either the change's last listing has that response, or the writer
sees the changed log. Both read the log again after their writes, because another change may have overtaken them.
"""

import asyncio
from contextlib import suppress
from itertools import batched

from durable_streams_client.ai.chats.store import MAX_TTL_S, OPTIONAL_TIMEOUT_S, Chat, child_ttl_s
from durable_streams_client.errors import BadRequestError, StreamNotFoundError, UpgradeIncompleteError
from durable_streams_client.streams.stream import Stream

MAX_CONCURRENT_CHANGES = 16
REPLAY_PREFIX = "replay-"
"""The start of the name of a temporary copy, which keeps its own TTL."""
SHARE_PREFIX = "share/"
"""The start of the name of a TypeScript backend's share marker, which must have no TTL because no reader renews it."""


async def set_chat_lifetime(chat: Chat, ttl_s: int | None) -> None:
    """Replace the TTL of a chat's log and responses. None removes it."""
    if ttl_s is not None and not (type(ttl_s) is int and 0 < ttl_s <= MAX_TTL_S):
        raise ValueError(f"ttl_s must be None or an integer from 1 to {MAX_TTL_S}, got {ttl_s!r}")
    old_ttl_s = (await chat.stream.head()).ttl_s
    await _update_children(chat, ttl_s, may_shorten=False)
    try:
        await _set_ttl(chat.stream, ttl_s)
    except StreamNotFoundError:
        await _align_children(chat, old_ttl_s)  # The responses of an expired chat must not stay forever.
        raise
    await _align_children(chat, ttl_s)


async def align_response(chat: Chat, response: Stream) -> None:
    """Correct the TTL of a new response, which may stem from an earlier lifetime or from the default of a prefix."""
    with suppress(StreamNotFoundError):  # The commit finds out that the chat was deleted.
        while True:
            chat_head, response_head = await asyncio.gather(chat.stream.head(), response.head())
            ttl_s = child_ttl_s(chat_head.ttl_s)
            if response_head.ttl_s == ttl_s or not await _set_ttl_if_supported(response, ttl_s):
                return


async def _align_children(chat: Chat, ttl_s: int | None) -> None:
    """Give the responses the TTL that belongs to the log's. ``ttl_s`` is the last known TTL of the log."""
    while True:
        await _update_children(chat, ttl_s, may_shorten=True)
        try:
            current_ttl_s = (await chat.stream.head()).ttl_s
        except StreamNotFoundError:
            return
        if current_ttl_s == ttl_s:
            return
        ttl_s = current_ttl_s


async def _update_children(chat: Chat, chat_ttl_s: int | None, *, may_shorten: bool) -> None:
    """Set the TTLs of the streams under a chat. An equal TTL is also set, because a change renews the log too."""

    async def update(name: str, old_ttl_s: int | None) -> None:
        ttl_s = None if name.startswith(SHARE_PREFIX) else child_ttl_s(chat_ttl_s)
        if ttl_s is not None and not may_shorten:
            ttl_s = None if old_ttl_s is None else max(ttl_s, old_ttl_s)
        if ttl_s is None and old_ttl_s is None:
            return
        with suppress(StreamNotFoundError):
            await _set_ttl(chat.child(name), ttl_s)

    children = await chat.list_children(timeout_s=chat.timeout_s)
    names = [name for name in children if not name.startswith(REPLAY_PREFIX)]
    for batch in batched(names, MAX_CONCURRENT_CHANGES, strict=False):
        # No request may stay in flight after an error, or it could undo the caller's next change.
        errors = await asyncio.gather(*(update(name, children[name].ttl_s) for name in batch), return_exceptions=True)
        for error in errors:
            if error is not None:
                raise error


async def _set_ttl_if_supported(stream: Stream, ttl_s: int | None) -> bool:
    """Return False if the cluster cannot change lifetimes yet. No chat has been kept then."""
    try:
        await _set_ttl(stream, ttl_s, OPTIONAL_TIMEOUT_S)
    except BadRequestError, UpgradeIncompleteError:
        return False
    return True


async def _set_ttl(stream: Stream, ttl_s: int | None, timeout_s: float | None = None) -> None:
    await stream.set_lifetime(ttl_s=ttl_s, never=ttl_s is None, timeout_s=timeout_s)
