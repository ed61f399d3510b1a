"""The HTTP API of Yjs documents (YJS-PROTOCOL 5 to 10).

A document is stored as the stream of its updates. The leader periodically replaces the prefix of that stream with one
or a few merged updates (``compactor``). A read from the start therefore returns the snapshot followed by the later
updates. There is no separate snapshot store: ``offset=snapshot`` refers to the compacted prefix.
"""

from collections.abc import Mapping, Sequence
from urllib.parse import parse_qsl, urlencode

from msgspec.structs import replace

from durable_streams_client._internal import lib0
from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.api.interface import From, Page, Streams
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.limits import KIB, Limits
from durable_streams_cluster.features.yjs import paths
from durable_streams_cluster.features.yjs.awareness import Presence
from durable_streams_cluster.features.yjs.paths import BINARY, Document
from durable_streams_cluster.features.yjs.responses import METHODS, live_query, not_allowed, of_protocol
from durable_streams_cluster.features.yjs.writer import Writing
from durable_streams_cluster.http_api import caching, pages, requests, responses
from durable_streams_cluster.http_api import headers as h
from durable_streams_cluster.http_api.extensions import BrokenOff, Gateway, Request
from durable_streams_cluster.http_api.headers import COMMON, Headers
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.streams import offsets
from durable_streams_cluster.streams.commands import Delete
from durable_streams_cluster.streams.offsets import Offset

SNAPSHOT = "snapshot"
BRIEFLY = b"private, max-age=5"
"""Cache policy of the redirect to the latest snapshot."""
PIECE_BYTES = 256 * KIB
"""Size of the chunks in which a large response is sent."""
AT_A_TIME = 1000
"""Number of awareness markers to list at a time when a document is deleted."""

Query = Mapping[str, str]


class YjsApi:
    """The HTTP sub-API below ``/v1/yjs/``."""

    def __init__(
        self,
        gateway: Gateway,
        streams: Streams,
        writing: Writing,
        presence: Presence,
        budget: ResponseBudget,
        limits: Limits,
        clock: Clock,
    ) -> None:
        self._gateway = gateway
        self._streams = streams
        self._writing = writing
        self._presence = presence
        self._budget = budget
        self._limits = limits
        self._clock = clock

    def drain(self) -> None:
        """End the live reads of awareness streams."""
        self._presence.drain()

    async def serve(self, request: Request) -> Response | None:
        """Handle a request. Return None if the response was already sent with ``request.send``."""
        try:
            response = await self._serve(request)
        except BadRequest as error:
            response = responses.bad_request(error)
        except ClusterError as error:
            response = responses.refused(error)
        return response if response is None else of_protocol(response)

    async def _serve(self, request: Request) -> Response | None:
        document = paths.document(request.path[len(paths.PREFIX) :])
        headers = h.index(request.headers)
        who = await self._gateway.who(request.scope, headers)
        query = dict(parse_qsl(request.query.decode("latin-1"), keep_blank_values=True))
        if request.method not in METHODS:
            return not_allowed()
        if "awareness" in query:
            return await self._presence.serve(request, document, query, headers, who)
        match request.method:
            case "GET":
                who.check("read", document.place)
                return await self._read(request, document, query, headers, who)
            case "POST":
                who.check("append", document.place)
                body = await self._gateway.body(headers, request.receive, who)
                return await self._writing.append(document, headers, body)
            case "PUT":
                who.check("create", document.place)
                return await self._create(request, document, headers, who)
            case "HEAD":
                who.check("read", document.place)
                return await self._gateway.head(document.log)
            case _:
                who.check("delete", document.place)
                return await self._delete(document)

    async def _create(self, request: Request, document: Document, headers: Headers, who: Principal) -> Response:
        """Create a document, which implicitly has the awareness stream ``default`` (YJS-PROTOCOL 5.1)."""
        if headers.get(b"content-type", BINARY.encode()) != BINARY.encode():
            raise BadRequest("Content-Type", f"must be {BINARY}")
        body = await self._gateway.body(headers, request.receive, who)
        await self._writing.check(body)
        given = {name: value for name, value in headers.items() if name != b"stream-closed"}
        given[b"content-type"] = BINARY.encode()
        command = requests.decode_create(document.log, given, body, None, None, who.owner(), self._limits)
        return responses.of(await self._streams.create(command), request.origin + request.path)

    async def _delete(self, document: Document) -> Response:
        """Delete a document. Its awareness markers are deleted first, so that a failure cannot orphan them."""
        while made := await self._streams.list_streams(document.presences, "", AT_A_TIME):
            for each in made:
                await self._streams.delete(Delete(each.path))
        return responses.of(await self._streams.delete(Delete(document.log)))

    # -------------------------------------------------------------------------------------------------------- reads

    async def _read(
        self, request: Request, document: Document, query: Query, headers: Headers, who: Principal
    ) -> Response | None:
        offset = query.get("offset", "")
        if offset == SNAPSHOT:
            return await self._newest_snapshot(document, query)
        if offset.endswith(f"_{SNAPSHOT}"):
            return await self._snapshot(request, document, offset.removesuffix(f"_{SNAPSHOT}"))
        asked = requests.decode_read(live_query(query, "long-poll"), headers, who)
        if asked.live is requests.Live.NO:
            return await self._all(request, document, asked)
        return await self._gateway.read(document.log, asked, request.scope, request.receive, request.send)

    async def _all(self, request: Request, document: Document, asked: requests.ReadRequest) -> Response | None:
        """Serve a catch-up read that spans several pages in one response.

        The browser client reports the document as synced after the first response.
        """
        first = await self._streams.read(document.log, asked.at)
        if not isinstance(first, Page):
            return responses.of_read(first)
        page, size = first, first.size
        while not page.up_to_date and size < self._limits.max_append_bytes:
            following = await self._streams.read(document.log, page.next, fresh=False)
            if not isinstance(following, Page):
                return responses.of_read(following)
            page = following
            size += page.size
        head = pages.response(replace(page, start=first.start, records=[], encoded={}), asked, self._clock.wall_ms())
        # Caches must revalidate: the document may be recreated, and this tail offset would be invalid in the new one.
        kept = [each for each in head.headers if each[0] != b"cache-control"]
        head.headers = [*kept, (b"cache-control", b"no-cache")]
        if head.status == 304:
            return head
        if page is first:
            return await self._send(request, head, [record.body for record in first.records])
        start, end, stream = first.start, page.next, first.stream
        del first, page
        await self._begin(request, head)
        await self._send_log(request, document.log, stream, start, end)
        return None

    async def _send_log(self, request: Request, log: str, stream: str, at: Offset, end: Offset) -> None:
        """Stream the data between two offsets, reading each page only when the client is ready for it.

        Pages are read again here, because otherwise slow clients would keep them in memory. The length is not known in
        advance: if the document is compacted in the meantime, the merged updates are sent from their start. The
        resulting duplicates are harmless.
        """
        while at.position < end.position:
            page = await self._streams.read(log, at, PIECE_BYTES, fresh=False)
            if not isinstance(page, Page) or page.stream != stream or not page.records:
                raise BrokenOff  # The document was deleted in the meantime.
            at = page.next
            for record in page.records:
                await self._send_pieces(request, record.body)
        await request.send({"type": "http.response.body", "body": b""})

    async def _begin(self, request: Request, head: Response, *headers: tuple[bytes, bytes]) -> None:
        self._budget.check(PIECE_BYTES)
        start = {"type": "http.response.start", "status": head.status, "headers": [*head.headers, *headers]}
        await request.send(start)

    async def _send_pieces(self, request: Request, body: bytes) -> None:
        for at in range(0, len(body), PIECE_BYTES):
            piece = body[at : at + PIECE_BYTES]
            await request.send({"type": "http.response.body", "body": piece, "more_body": True})

    async def _send(self, request: Request, head: Response, bodies: Sequence[bytes]) -> Response | None:
        """Respond with a body that may be large. A large body is sent in chunks, with backpressure."""
        size = sum(map(len, bodies))
        if size <= PIECE_BYTES:
            head.body = b"".join(bodies)
            return head
        await self._begin(request, head, (b"content-length", str(size).encode()))
        for body in bodies:
            await self._send_pieces(request, body)
        await request.send({"type": "http.response.body", "body": b""})
        return None

    async def _newest_snapshot(self, document: Document, query: Query) -> Response:
        """Redirect to the latest snapshot, or to the start of the stream if there is none (YJS-PROTOCOL 5.2)."""
        found = await self._streams.read(document.log, From.START, 1)
        if not isinstance(found, Page):
            return responses.of_read(found)
        offset = From.START.value if _snapshot_of(found) is None else f"{_key(found)}_{SNAPSHOT}"
        # The location is relative, so that it stays valid through any reverse proxy.
        location = b"?" + urlencode({**query, "offset": offset}).encode()
        return Response(307, [*COMMON, (b"location", location), (b"cache-control", BRIEFLY)])

    async def _snapshot(self, request: Request, document: Document, key: str) -> Response | None:
        """Return the snapshot with the given key as one update without a length prefix (YJS-PROTOCOL 5.3)."""
        try:
            offsets.parse(key)
        except ValueError:
            raise BadRequest("offset", "is not a valid snapshot offset; request offset=snapshot to get one") from None
        found = await self._streams.read(document.log, From.START, 1)
        if not isinstance(found, Page):
            return responses.of_read(found)
        update = _snapshot_of(found)
        if update is None or _key(found) != key:
            gone = "snapshot does not exist or was superseded; request offset=snapshot to get the latest one"
            return responses.problem(404, "SNAPSHOT_NOT_FOUND", gone)
        kind = (b"content-type", BINARY.encode())
        headers = [*COMMON, kind, responses.next_offset(found.next), (b"cache-control", caching.NO_STORE)]
        return await self._send(request, Response(200, headers), [update])


def _snapshot_of(first: Page) -> bytes | None:
    """Return the compacted prefix of a document if it is exactly one update, and otherwise None.

    The prefix of a large document consists of several updates. Clients are then redirected to the start of the stream,
    where they read these updates one by one.
    """
    if not first.records or first.next.position != first.compacted:
        return None
    updates = lib0.split(first.content)
    return updates[0] if len(updates) == 1 else None


def _key(first: Page) -> str:
    """Return the key of the snapshot. Clients resume at the key plus one, so it is the snapshot's end minus one."""
    return str(Offset(first.next.generation, first.next.position - 1))
