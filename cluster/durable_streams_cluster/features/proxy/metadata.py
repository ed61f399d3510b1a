"""Storage of response metadata in internal streams. Clients cannot write them, but any process can read and close them.

::

    __ds/proxy/ID           the response body, unmodified, with a stream lease
    __ds/proxy/ID/-/about   two JSON messages: ``StartRecord``, and then ``EndRecord``, which closes the stream

The ``-`` segment keeps both streams on one shard.

The first process to close the metadata stream decides the outcome; later attempts find the stream closed. The recorder
closes the body only afterwards. A closed body without an outcome was therefore closed by the expiry of its lease, and
its outcome is ``error``.
"""

from enum import Enum
from typing import NamedTuple

import msgspec

from durable_streams_cluster.api.interface import OffsetSentinel, Page, StreamInfo, StreamService
from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.auth.credential_ref import ANONYMOUS_CREDENTIAL, CredentialRef
from durable_streams_cluster.common.errors import OverQuota
from durable_streams_cluster.common.formats import EncodedStruct, decode_json, encode_json
from durable_streams_cluster.streams.commands import Append, Create, Delete, LeaseTerms
from durable_streams_cluster.streams.outcomes import Created

JSON_TYPE = "application/json"
BINARY_TYPE = "application/octet-stream"
"""The content type of every body.

The server would split a JSON body into messages, and clients would mistake an event stream for the protocol's own SSE.
"""
LEASE = LeaseTerms(duration_ms=6000)
"""The lease of every body. It has no final message, because the body must hold only upstream bytes."""
MAX_CACHED_RESPONSES = 2000
"""The maximum number of responses in the metadata cache. Each has up to 32 KiB of headers."""


class ResponseOutcome(Enum):
    """The way a response ended, as reported in the ``Upstream-Outcome`` header."""

    COMPLETE = "complete"
    ABORTED = "aborted"
    """A client aborted the response, or the credential that requested it was revoked."""
    ERROR = "error"
    """The upstream connection failed, the cluster rejected the data, or the recording process stopped."""
    TIMEOUT = "timeout"
    TOO_LARGE = "too-large"
    """The response exceeded ``proxy.max-bytes``, a prefix policy or its owner's quota."""


class StartRecord(EncodedStruct, frozen=True, omit_defaults=True):
    """The first message of the metadata stream."""

    status: int
    """The status of the upstream response."""
    headers: list[tuple[str, str]]
    """The upstream headers that may be forwarded, decoded as Latin-1."""
    credential: CredentialRef = ANONYMOUS_CREDENTIAL
    """The credential of the client that sent the request. The signed URL acts on its authority."""

    @property
    def raw_headers(self) -> list[tuple[bytes, bytes]]:
        """The headers as the upstream server sent them."""
        return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in self.headers]


class EndRecord(EncodedStruct, frozen=True):
    """The last message of the metadata stream."""

    outcome: ResponseOutcome = msgspec.field(name="ending")  # The stored JSON key.


class ResponseMetadata(msgspec.Struct, frozen=True):
    """The known state of one response."""

    start: StartRecord
    outcome: ResponseOutcome | None
    """The outcome, or None if none is stored."""


class Recording(NamedTuple):
    """The ID of a recorded response, and the Unix time in seconds at which it expires."""

    response_id: str
    expires_s: int


class CreateRejectedError(Exception):
    """A response's stream could not be created. The message names the result of the create command."""


def body_path(response_id: str) -> str:
    """Return the path of a response's body stream."""
    return f"__ds/proxy/{response_id}"


def metadata_path(response_id: str) -> str:
    """Return the path of a response's metadata stream."""
    return f"{body_path(response_id)}/-/about"


class ResponseMetadataStore:
    """A cached store of response metadata. Every method may raise ClusterError and is safe to retry."""

    def __init__(self, streams: StreamService) -> None:
        self._streams = streams
        self._cache: dict[str, ResponseMetadata] = {}

    async def create(self, response_id: str, start: StartRecord, expires_at_ms: int, owner: str | None) -> None:
        """Create a response's two streams, which belong to ``owner`` and expire at Unix time ``expires_at_ms``.

        Raises:
            CreateRejectedError: A stream could not be created.
        """
        payload = encode_json(start)
        commands = (
            Create(metadata_path(response_id), JSON_TYPE, None, expires_at_ms, False, payload, None, owner=owner),
            Create(
                body_path(response_id), BINARY_TYPE, None, expires_at_ms, False, b"", None, owner=owner, lease=LEASE
            ),
        )
        for future in [self._streams.submit(command) for command in commands]:
            result = await future
            if not isinstance(result, Created):
                raise CreateRejectedError(type(result).__name__)
        self._put_in_cache(response_id, ResponseMetadata(start, None))

    async def find(self, response_id: str, *, refresh: bool = False) -> ResponseMetadata | None:
        """Return a response's metadata, or None if it does not exist.

        Unless ``refresh`` is true, a cached result may report a response that has ended as still in flight.
        """
        metadata = self._cache.get(response_id)
        if metadata is not None and (metadata.outcome is not None or not refresh):
            return metadata
        page = await self._streams.read(metadata_path(response_id), OffsetSentinel.START)
        release_page()  # The page is decoded at once, and the task may run for long.
        if not isinstance(page, Page) or not page.records:
            return None
        start, *rest = page.bodies
        outcome = None
        if page.closed:  # See ``set_outcome`` for a closed stream without an ``EndRecord``.
            outcome = (
                decode_json(rest[0], EndRecord, "the metadata of a response").outcome
                if rest
                else ResponseOutcome.TOO_LARGE
            )
        return self._put_in_cache(
            response_id, ResponseMetadata(decode_json(start, StartRecord, "the metadata of a response"), outcome)
        )

    async def find_intact(self, response_id: str) -> ResponseMetadata | None:
        """Return the metadata of a response that is complete or still being recorded, or else None."""
        body = await self._streams.head(body_path(response_id))
        if not isinstance(body, StreamInfo) or (metadata := await self.find(response_id, refresh=True)) is None:
            return None
        is_in_flight = metadata.outcome is None and not body.closed
        return metadata if is_in_flight or metadata.outcome is ResponseOutcome.COMPLETE else None

    async def find_outcome(self, response_id: str) -> ResponseOutcome:
        """Return the outcome of a response whose body is closed."""
        metadata = await self.find(response_id, refresh=True)
        return ResponseOutcome.ERROR if metadata is None or metadata.outcome is None else metadata.outcome

    async def is_body_open(self, response_id: str) -> bool:
        """Return whether a response's body exists and is not closed."""
        info = await self._streams.head(body_path(response_id))
        return isinstance(info, StreamInfo) and not info.closed

    async def set_outcome(self, response_id: str, outcome: ResponseOutcome) -> None:
        """Record the outcome, unless the response has already ended. The recorder notices this and closes the body."""
        if not await self.is_body_open(response_id):
            return
        payload = encode_json(EndRecord(outcome))
        try:
            await self._streams.submit(Append(metadata_path(response_id), JSON_TYPE, payload, True, None, None))
        except OverQuota:  # Closing a stream needs no quota.
            await self._close(metadata_path(response_id))

    async def finalize(self, response_id: str, outcome: ResponseOutcome) -> None:
        """Record the outcome and close the body, which ends its lease."""
        await self.set_outcome(response_id, outcome)
        await self._close(body_path(response_id))

    async def _close(self, path: str) -> None:
        await self._streams.submit(Append(path, None, b"", True, None, None))

    async def delete(self, response_id: str) -> None:
        """Delete both streams of a response. Its recorder notices this and stops."""
        self._cache.pop(response_id, None)
        for future in [self._streams.submit(Delete(path(response_id))) for path in (metadata_path, body_path)]:
            await future

    def _put_in_cache(self, response_id: str, metadata: ResponseMetadata) -> ResponseMetadata:
        if len(self._cache) >= MAX_CACHED_RESPONSES:
            self._cache.clear()
        self._cache[response_id] = metadata
        return metadata
