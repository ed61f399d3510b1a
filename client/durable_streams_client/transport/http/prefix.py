"""The multiplexed reads that follow one prefix (docs/reference/multiplexed-reads.md)."""

import asyncio
import json
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from itertools import count
from typing import Any
from urllib.parse import quote, unquote

from durable_streams_client import types
from durable_streams_client._internal import json_text
from durable_streams_client._internal.encoding import dump_json
from durable_streams_client._internal.tasks import race
from durable_streams_client.transport.base import EmitEvent, OnChange, ReadDelayed
from durable_streams_client.transport.http.events import (
    EXACT_DATA_QUERY,
    MAX_ENTRY_BYTES,
    PageDecoder,
    decode_error_event,
)
from durable_streams_client.transport.http.sse import Event
from durable_streams_client.transport.retry_warning import warn_of_interrupted_prefix

UNREAD_DELAY_S = 0.5
"""The delay before a request for a new stream that the prefix does not read. Others may follow meanwhile."""
MAX_EXTRA_ROUNDS = 16
"""The number of times that one attempt adds requests for such streams. The next attempt combines those requests."""

_PREFIX_ID = "p"

_Entry = dict[str, Any]
Send = Callable[[bytes], AsyncGenerator[Event]]
"""A function that sends one request body, and yields the events of the response."""


@dataclass(slots=True)
class _StreamRead:
    """The state for decoding the events of one stream."""

    path: str
    stream: types.KnownStream
    decoder: PageDecoder = field(default_factory=PageDecoder)


class PrefixRead:
    """One attempt to follow a prefix.

    The requests name the prefix and its unfinished streams. The server reports every stream again, and the attempt
    emits only the differences from ``known``. If the prefix does not read a new stream, a further request names it.

    The prefix shares one request with the new streams that it reads, and the server may refuse some as too many for
    one request. The attempt then ends, so that the next one names them in small requests. A further request would not
    do, because the server would also start the refused reads later, and count them twice against its limits.
    """

    def __init__(self, prefix: str, known: Mapping[str, types.KnownStream], emit: EmitEvent, send: Send) -> None:
        """Create the attempt. ``emit`` must record each event in ``known``."""
        self._prefix = prefix
        self._known = known
        self._emit = emit
        self._send = send
        self._unconfirmed_paths = set(known)
        """The known streams that this attempt has not reported yet."""
        self._reads: dict[str, _StreamRead] = {}
        """The reads that have not ended, by label."""
        self._lock = asyncio.Lock()
        """Held while an event is handled, so that no data follows a deletion from another response."""
        self._labels = map(str, count(1))
        self._is_data_included = True
        """Whether the prefix reads the streams that it reports, unless it marks them as skipped."""
        self._unread_paths: set[str] = set()
        """The new streams that no request reads yet."""
        self._has_unread_stream = asyncio.Event()
        self._is_listed = asyncio.Event()
        self._is_request_full = asyncio.Event()
        self._has_warned = False

    async def run(self, offset: types.Offset) -> None:
        """Emit events until the caller must resume. Raises DurableStreamError if a request or the prefix fails."""
        # The prefix can read a stream only from ``START``, which would repeat data and hide a trim.
        self._is_data_included = offset != types.ZERO_OFFSET
        entries = [self._create_prefix_entry(offset), *self._add_reads(self._known)]
        requests = map(self._request, _split(entries))
        await race(*requests, self._read_unread_streams(MAX_EXTRA_ROUNDS), self._wait_until_overfull())

    async def _wait_until_overfull(self) -> None:
        await self._is_listed.wait()  # The next attempt could not start the unreported streams at ``NOW``.
        await self._is_request_full.wait()
        await asyncio.sleep(UNREAD_DELAY_S)

    def _create_prefix_entry(self, offset: types.Offset) -> _Entry:
        if not self._is_data_included:
            return {"id": _PREFIX_ID, "url": quote(self._prefix), "include": "streams"}
        return {
            "id": _PREFIX_ID,
            "url": quote(self._prefix) + EXACT_DATA_QUERY,
            "offset": offset,
            "lastReportedAt": max((stream.reported_at_ms for stream in self._known.values()), default=0),
        }

    def _add_reads(self, paths: Iterable[str]) -> list[_Entry]:
        """Add a read for each of these known streams that has not ended, and return their entries."""
        entries = []
        for path in paths:
            stream = self._known[path]
            if stream.offset is not None:
                label = next(self._labels)
                self._reads[label] = _StreamRead(path, stream)
                url = quote(path) + EXACT_DATA_QUERY
                entries.append({"id": label, "url": url, "offset": stream.offset, "streamId": stream.stream_id})
        return entries

    async def _read_unread_streams(self, rounds_left: int) -> None:
        """Send further requests for the unread streams as they are reported, and return if the caller must resume."""
        await self._has_unread_stream.wait()
        await asyncio.sleep(UNREAD_DELAY_S)
        if rounds_left == 0:
            return
        entries = self._add_reads(self._unread_paths)
        self._unread_paths.clear()
        self._has_unread_stream.clear()
        await race(*map(self._request, _split(entries)), self._read_unread_streams(rounds_left - 1))

    async def _request(self, entries: list[_Entry]) -> None:
        """Handle the events of one request, and return if its entries must be resumed."""
        prefixes = [entry for entry in entries if entry["id"] == _PREFIX_ID]
        streams = [entry for entry in entries if entry["id"] != _PREFIX_ID]
        async with aclosing(self._send(dump_json({"prefixes": prefixes, "streams": streams}))) as events:
            async for event in events:
                async with self._lock:
                    await self._handle(event)
        if not prefixes and not any(entry["id"] in self._reads for entry in streams):
            await asyncio.Event().wait()  # The other requests continue.

    async def _handle(self, event: Event) -> None:
        path = unquote(event.id.partition(" ")[2])
        match event.type:
            case "created":
                await self._handle_created(event.id, path, event.data)
            case "deleted":
                self._reads.pop(event.id, None)
                self._unread_paths.discard(path)
                await self._emit(types.StreamDeleted(path))
            case "listed":
                while self._unconfirmed_paths:
                    await self._emit(types.StreamDeleted(self._unconfirmed_paths.pop()))
                await self._emit(types.PrefixListed())
                self._is_listed.set()
            case "error":
                await self._handle_error(event)
            case _:
                await self._handle_read_event(event)

    async def _handle_created(self, label: str, path: str, data: bytes) -> None:
        fields = json.loads(data)
        self._unconfirmed_paths.discard(path)
        if path in self._known and self._known[path].stream_id != fields["streamId"]:
            self._unread_paths.discard(path)
            await self._emit(types.StreamDeleted(path))
        if path not in self._known:
            metadata = json_text.split_members(data.decode())["metadata"]
            created = types.StreamCreated(path, fields["streamId"], fields["contentType"], metadata, fields["offset"])
            await self._emit(created)
            if fields["skipped"] or not self._is_data_included:
                self._unread_paths.add(path)
                self._has_unread_stream.set()
            else:
                self._reads[label] = _StreamRead(path, self._known[path])
        self._known[path].reported_at_ms = fields["reportedAt"]

    def _find_read(self, label: str) -> _StreamRead | None:
        """Return the read with a label, unless its stream has been reported as deleted."""
        read = self._reads.get(label)
        return read if read is not None and self._known.get(read.path) is read.stream else None

    async def _handle_read_event(self, event: Event) -> None:
        read = self._find_read(event.id)
        if read is None:
            return
        assert read.stream.offset is not None
        if (page := read.decoder.decode(event, read.stream.offset, read.stream.stream_id)) is not None:
            await self._emit(types.StreamData(read.path, page))
            if page.closed:
                del self._reads[event.id]

    async def _handle_error(self, event: Event) -> None:
        fields = json.loads(event.data)
        read = self._find_read(event.id)
        error = decode_error_event(event, read.path if read else "")
        if fields.get("limit") == "reads_per_request":
            if read is not None:
                self._is_request_full.set()
            return
        if fields["retrying"]:
            if read is not None or event.id == _PREFIX_ID:
                await self._emit(ReadDelayed(read.path if read else None, error))
            if not self._has_warned:
                self._has_warned = True
                warn_of_interrupted_prefix(self._prefix, error)
            return
        if event.id == _PREFIX_ID:
            raise error
        self._reads.pop(event.id, None)
        is_reported_by_prefix = fields["code"] in ("not_found", "deleted")
        if read is not None and not is_reported_by_prefix:
            await self._emit(types.StreamFailed(read.path, error))


async def read_changes(prefix: str, on_change: OnChange, send: Send) -> None:
    """Report the changes under a prefix until the response ends. Raises DurableStreamError if the prefix fails."""
    entry = {"id": _PREFIX_ID, "url": quote(prefix), "include": "changes"}
    async with aclosing(send(dump_json({"prefixes": [entry]}))) as events:
        async for event in events:
            match event.type:
                case "changed" | "deleted":
                    on_change(unquote(event.id.partition(" ")[2]))
                case "listed":
                    on_change(None)
                case "error" if json.loads(event.data)["retrying"]:
                    warn_of_interrupted_prefix(prefix, decode_error_event(event, ""))
                case "error":
                    raise decode_error_event(event, "")
                case _:
                    continue


def starts_outage(event: Event) -> bool:
    """Return whether an event reports that the server cannot watch a shard of the prefix."""
    return event.type == "error" and event.id == _PREFIX_ID and json.loads(event.data)["status"] == 503


def ends_outage(event: Event) -> bool:
    """Return whether an event reports that the server has caught up with every shard."""
    return event.type == "listed"


def _split(entries: list[_Entry]) -> list[list[_Entry]]:
    """Divide entries into batches of at most ``MAX_ENTRY_BYTES``."""
    batches: list[list[_Entry]] = []
    free_bytes = 0
    for entry in entries:
        size = len(dump_json(entry)) + len(",")
        if size > free_bytes:
            batches.append([])
            free_bytes = MAX_ENTRY_BYTES
        batches[-1].append(entry)
        free_bytes -= size
    return batches
