"""Awareness over HTTP: requests to a document with ``?awareness=NAME`` (YJS-PROTOCOL 5.6 to 5.8, 5.10).

Every document has the awareness stream ``default``. Any other one exists while it is in use, or after it was created
with PUT. Awareness updates are kept only in memory (``rooms``). A PUT is persisted as an empty marker stream
(``paths``).
"""

from collections.abc import Mapping

from durable_streams_cluster.api.interface import Described, From, Page, Streams
from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.auth.scopes import Operation
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.features.yjs.paths import BINARY, DEFAULT, Document
from durable_streams_cluster.features.yjs.responses import live_query
from durable_streams_cluster.features.yjs.rooms import Rooms
from durable_streams_cluster.http_api import caching, fanout, pages, requests, responses
from durable_streams_cluster.http_api.extensions import Gateway, Request
from durable_streams_cluster.http_api.headers import COMMON, Headers
from durable_streams_cluster.http_api.live import LiveReads
from durable_streams_cluster.http_api.requests import Live
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.streams.commands import Create, Delete

NEEDED: Mapping[str, Operation] = {"PUT": "create", "DELETE": "delete"}
"""Scope on the document that each method requires. All other methods require ``read``."""
MOST_BYTES = 64 * KIB
"""Maximum size of one awareness update."""


class Presence:
    """HTTP handler for the awareness streams of documents."""

    def __init__(self, gateway: Gateway, streams: Streams, rooms: Rooms, live: LiveReads, clock: Clock) -> None:
        """Create the handler. ``live`` must serve its reads from ``rooms``."""
        self._gateway = gateway
        self._streams = streams
        self._rooms = rooms
        self._live = live
        self._clock = clock

    def drain(self) -> None:
        """End all live reads. New ones end as soon as they have received the buffered updates."""
        self._live.drain()

    async def serve(
        self, request: Request, document: Document, query: Mapping[str, str], headers: Headers, who: Principal
    ) -> Response | None:
        """Handle a request. Return None if the response was already sent with ``request.send``.

        The read scope on a document is enough to publish awareness updates for it.
        """
        record = document.presence(query["awareness"])
        who.check(NEEDED.get(request.method, "read"), document.place)
        found = await self._streams.read(document.log, From.NOW, 1)
        if not isinstance(found, Page):
            return responses.of_read(found)
        # Include the stream ID, so that a recreated document does not inherit the updates of its predecessor.
        room = f"{document.log}?{query['awareness']}@{found.stream}"
        match request.method:
            case "GET":
                return await self._listen(request, room, requests.decode_read(live_query(query, "sse"), headers, who))
            case "POST":
                words = await self._gateway.body(headers, request.receive, who)
                if len(words) > MOST_BYTES:
                    raise BadRequest("body", f"is larger than {MOST_BYTES} bytes", TOO_LARGE)
                return Response(204, [*COMMON, responses.next_offset(self._rooms.say(room, words))])
            case "PUT":
                return await self._put(record, room, request.origin + request.path + b"?" + request.query, who)
            case "HEAD":
                return await self._head(record, room)
            case _:
                return await self._delete(record, room)

    async def _listen(self, request: Request, room: str, asked: requests.ReadRequest) -> Response | None:
        if asked.live is Live.SSE:
            push = fanout.offered(request.scope)
            with self._rooms.attended(room):
                return await self._live.sse(room, asked, request.receive, request.send, push)
        if asked.live is Live.LONG_POLL:
            client = request.scope.get("client")
            with self._rooms.attended(room):
                response = await self._live.long_poll(room, asked, client[0] if client else "", request.receive)
        else:
            response = pages.response(await self._rooms.read(room, asked.at), asked, self._clock.wall_ms())
        if response is not None:
            kept = [each for each in response.headers if each[0] not in (b"cache-control", b"etag")]
            response.headers = [*kept, (b"cache-control", caching.NO_STORE)]
        return response

    async def _is_there(self, record: str, room: str) -> bool:
        """Return whether an awareness stream is the default one, is in use, or was created with PUT."""
        return (
            record.endswith(f"/{DEFAULT}")
            or self._rooms.is_used(room)
            or isinstance(await self._streams.head(record), Described)
        )

    async def _put(self, record: str, room: str, location: bytes, who: Principal) -> Response:
        if not await self._is_there(record, room):
            creation = Create(record, BINARY, None, None, False, b"", None, owner=who.owner())
            return responses.of(await self._streams.create(creation), location)
        response = await self._head(record, room)
        response.headers.append((b"location", location))
        return response

    async def _head(self, record: str, room: str) -> Response:
        if not await self._is_there(record, room):
            return _missing()
        kind = (b"content-type", BINARY.encode())
        at = (await self._rooms.read(room, From.NOW)).next
        return Response(200, [*COMMON, kind, responses.next_offset(at), (b"cache-control", caching.NO_STORE)])

    async def _delete(self, record: str, room: str) -> Response:
        """Delete an awareness stream. The default one is only cleared, because it always exists."""
        if not await self._is_there(record, room):
            return _missing()
        self._rooms.clear(room)
        await self._streams.delete(Delete(record))
        return Response(204, [*COMMON])


def _missing() -> Response:
    return responses.problem(404, "STREAM_NOT_FOUND", "awareness stream does not exist in this document")
