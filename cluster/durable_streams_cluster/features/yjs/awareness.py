"""Awareness over HTTP: requests to a document with ``?awareness=NAME`` (YJS-PROTOCOL 5.6 to 5.8, 5.10).

Every document has the awareness stream ``default``. Any other one exists while it is in use, or after it was created
with PUT. Awareness updates are kept only in memory (``rooms``). A PUT is persisted as an empty marker stream
(``paths``).

A PUT can race with the deletion of its document. Each of the two requests checks after its own write: the PUT that the
document still exists, and the DELETE that no marker is left. Whichever writes last removes the marker.
"""

from collections.abc import Mapping

from durable_streams_cluster.api.interface import OffsetSentinel, Page, StreamInfo, StreamService
from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.auth.scopes import Operation
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError, OutcomeUnknown
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.features.yjs.paths import BINARY, DEFAULT_AWARENESS, Document, check_awareness_name
from durable_streams_cluster.features.yjs.requests import authorize_repeated_create, require
from durable_streams_cluster.features.yjs.responses import METHODS, to_read_query
from durable_streams_cluster.features.yjs.rooms import Rooms
from durable_streams_cluster.http_api import caching, pages, requests, responses
from durable_streams_cluster.http_api.conditions import Conditions
from durable_streams_cluster.http_api.extensions import ExtensionHost, Request, Route
from durable_streams_cluster.http_api.headers import COMMON
from durable_streams_cluster.http_api.live import LiveReads
from durable_streams_cluster.http_api.requests import ReadMode
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.streams.commands import Create, Delete
from durable_streams_cluster.streams.outcomes import NotFound
from durable_streams_cluster.telemetry.metrics import Metrics

REQUIRED_OPERATIONS: Mapping[str, Operation] = {"PUT": "create", "DELETE": "delete"}
"""Scope on the document that each method requires. All other methods require ``read``."""
MAX_UPDATE_BYTES = 64 * KIB
"""Maximum size of one awareness update."""
DELETE_BATCH_SIZE = 1000
"""Number of markers to list at a time when a document is deleted."""


class AwarenessHandler:
    """HTTP handler for the awareness streams of documents."""

    def __init__(
        self, host: ExtensionHost, streams: StreamService, rooms: Rooms, live: LiveReads, clock: Clock, metrics: Metrics
    ) -> None:
        """Create the handler. ``live`` must serve its reads from ``rooms``."""
        self._host = host
        self._streams = streams
        self._rooms = rooms
        self._live = live
        self._clock = clock
        self._metrics = metrics

    def drain(self) -> None:
        """End all live reads. New ones end as soon as they have received the buffered updates."""
        self._live.drain()

    def routes(self) -> Mapping[str, Route[Document]]:
        """Declare the routes. The read scope on a document is enough to publish awareness updates for it."""
        conditions = Conditions(delete_parameters=["awareness"])
        return {
            f"yjs.awareness.{method.lower()}": Route(
                require(REQUIRED_OPERATIONS.get(method, "read")),
                self._serve,
                conditions=conditions,
                is_multiplexable=method == "GET",
                is_stream_route=True,
                fallback=Route(authorize_repeated_create, self._serve) if method == "PUT" else None,
            )
            for method in METHODS
        }

    async def delete_orphaned_markers(self, document: Document) -> None:
        """Delete the markers of all deleted documents at a path."""
        after = ""
        while markers := (
            await self._streams.list_streams(document.awareness_prefix, after, DELETE_BATCH_SIZE)
        ).streams:
            await self._delete_if_orphaned(document, [marker.path for marker in markers])
            after = markers[-1].path

    async def _delete_if_orphaned(self, document: Document, marker_paths: list[str]) -> bool:
        """Delete the given markers unless they belong to the current document. Return whether any did not."""
        page = await self._streams.read(document.log_path, OffsetSentinel.NOW, 1)
        if isinstance(page, Page):
            current_prefix = document.awareness_path(page.stream_id, "")
            marker_paths = [path for path in marker_paths if not path.startswith(current_prefix)]
        for path in marker_paths:
            await self._streams.submit(Delete(path))
        return bool(marker_paths)

    async def _serve(self, request: Request, document: Document, principal: Principal) -> Response | None:
        query = request.parse_query()
        check_awareness_name(query["awareness"])
        page = await self._streams.read(document.log_path, OffsetSentinel.NOW, 1)
        if not isinstance(page, Page):
            return responses.from_read_rejection(page)
        marker_path = document.awareness_path(page.stream_id, query["awareness"])
        # Include the stream ID, so that a recreated document does not inherit the updates of its predecessor.
        room = f"{document.log_path}?{query['awareness']}@{page.stream_id}"
        match request.method:
            case "GET":
                return await self._get(
                    request, room, requests.decode_read(to_read_query(query, "sse"), request.headers, principal)
                )
            case "POST":
                update = await self._host.read_body(request, principal)
                if len(update) > MAX_UPDATE_BYTES:
                    raise BadRequest("body", f"is larger than {MAX_UPDATE_BYTES} bytes", TOO_LARGE)
                return Response(204, [*COMMON, responses.next_offset(self._rooms.publish(room, update))])
            case "PUT":
                location = request.origin + request.path + b"?" + request.query
                return await self._put(document, marker_path, room, location, principal)
            case "HEAD":
                return await self._head(marker_path, room)
            case _:
                return await self._delete(marker_path, room)

    async def _get(self, request: Request, room: str, read_request: requests.ReadRequest) -> Response | None:
        if read_request.live is ReadMode.SSE:
            return await self._live.sse(room, read_request, request)
        if read_request.live is ReadMode.LONG_POLL:
            response = await self._live.long_poll(room, read_request, request)
        else:
            page = await self._rooms.read(room, read_request.at)
            response = pages.response_head(page, read_request, self._clock.wall_ms())
            response.body = page.content if response.status == 200 else b""
            self._metrics.read_bytes += len(response.body)
        if response is not None:
            headers = [header for header in response.headers if header[0] not in (b"cache-control", b"etag")]
            response.headers = [*headers, (b"cache-control", caching.NO_STORE)]
        return response

    async def _exists(self, marker_path: str, room: str) -> bool:
        """Return whether an awareness stream is the default one, is in use, or was created with PUT."""
        return (
            marker_path.endswith(f"/{DEFAULT_AWARENESS}")
            or self._rooms.is_in_use(room)
            or isinstance(await self._streams.head(marker_path), StreamInfo)
        )

    async def _put(
        self, document: Document, marker_path: str, room: str, location: bytes, principal: Principal
    ) -> Response:
        if not await self._exists(marker_path, room):
            principal.check("create", document.scope_path)  # The fallback route has not checked it.
            command = Create(marker_path, BINARY, None, None, False, b"", None, owner=principal.owner())
            outcome = await self._streams.submit(command)
            try:
                has_deleted = await self._delete_if_orphaned(document, [marker_path])
            except ClusterError as error:
                raise OutcomeUnknown(f"the awareness stream may or may not have been created: {error}") from None
            return responses.from_outcome(NotFound() if has_deleted else outcome, location)
        response = await self._head(marker_path, room)
        response.headers.append((b"location", location))
        return response

    async def _head(self, marker_path: str, room: str) -> Response:
        if not await self._exists(marker_path, room):
            return _not_found()
        content_type = (b"content-type", BINARY.encode())
        tail = (await self._rooms.read(room, OffsetSentinel.NOW)).next
        return Response(200, [*COMMON, content_type, responses.next_offset(tail), (b"cache-control", caching.NO_STORE)])

    async def _delete(self, marker_path: str, room: str) -> Response:
        """Delete an awareness stream. The default one is only cleared, because it always exists."""
        if not await self._exists(marker_path, room):
            return _not_found()
        self._rooms.clear(room)
        await self._streams.submit(Delete(marker_path))
        return Response(204, [*COMMON])


def _not_found() -> Response:
    return responses.problem(404, "STREAM_NOT_FOUND", "awareness stream does not exist in this document")
