"""The HTTP API of Yjs documents (YJS-PROTOCOL 5 to 10).

A document is stored as the stream of its updates. The leader periodically replaces the prefix of that stream with one
or a few merged updates (``compactor``). A read from the start therefore returns the snapshot followed by the later
updates. There is no separate snapshot store: ``offset=snapshot`` refers to the compacted prefix.
"""

from collections.abc import Mapping
from functools import partial
from urllib.parse import urlencode

from msgspec.structs import replace

from durable_streams_cluster.api.interface import OffsetSentinel, Page, StreamService, confirm_existing
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.errors import ClusterError, OutcomeUnknown
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.features.yjs import paths
from durable_streams_cluster.features.yjs.awareness import AwarenessHandler
from durable_streams_cluster.features.yjs.paths import BINARY, Document
from durable_streams_cluster.features.yjs.requests import authorize_repeated_create, require
from durable_streams_cluster.features.yjs.responses import METHODS, method_not_allowed, to_read_query, translate_error
from durable_streams_cluster.features.yjs.writer import UpdateWriter, is_close
from durable_streams_cluster.http_api import caching, codings, requests, responses
from durable_streams_cluster.http_api.conditions import Conditions
from durable_streams_cluster.http_api.extensions import (
    ExtensionHost,
    HttpApi,
    Request,
    RequestRejected,
    Route,
)
from durable_streams_cluster.http_api.headers import COMMON, Headers
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.streams import offsets
from durable_streams_cluster.streams.commands import Delete
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Created, Outcome
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_proto import lib0

SNAPSHOT = "snapshot"
REDIRECT_CACHE_CONTROL = b"private, max-age=5"
"""Cache policy of the redirect to the latest snapshot."""

Query = Mapping[str, str]


class YjsApi:
    """The HTTP sub-API below ``/v1/yjs/``."""

    def __init__(
        self,
        host: ExtensionHost,
        streams: StreamService,
        writer: UpdateWriter,
        awareness: AwarenessHandler,
        limits: Limits,
        metrics: Metrics,
    ) -> None:
        self._host = host
        self._streams = streams
        self._writer = writer
        self._awareness = awareness
        self._limits = limits
        self._metrics = metrics

    def build_api(self) -> HttpApi[Document]:
        """Declare the routes of documents and of their awareness streams."""
        routes = {
            "yjs.document.get": Route(require("read"), self._read, is_multiplexable=True, is_stream_route=True),
            "yjs.document.head": Route(require("read"), self._head, is_stream_route=True),
            "yjs.document.post": Route(
                require("append"),
                self._append,
                conditions=Conditions(["Stream-Expected-Id"]),
                is_stream_route=True,
                fallback=Route(_authorize_disconnect, self._disconnect),
            ),
            "yjs.document.put": Route(
                require("create"),
                self._create,
                is_stream_route=True,
                fallback=Route(authorize_repeated_create, self._confirm_existing),
            ),
            "yjs.document.delete": Route(require("delete"), self._delete, is_stream_route=True),
            **self._awareness.routes(),
        }
        return HttpApi(routes=routes, resolve=_resolve, translate_error=translate_error, drain=self._awareness.drain)

    async def _head(self, _request: Request, document: Document, _principal: Principal) -> Response:
        return await self._host.head(document.log_path)

    async def _append(self, request: Request, document: Document, principal: Principal) -> Response:
        body = await self._host.read_body(request, principal)
        append = partial(self._writer.append, document, request.headers, body)
        return await self._host.retrier.retry(append, request.headers, body_bytes=len(body))

    async def _disconnect(self, request: Request, document: Document, _principal: Principal) -> Response:
        return await self._writer.ignore_close(document, request.headers)

    async def _create(self, request: Request, document: Document, principal: Principal) -> Response:
        """Create a document, which implicitly has the awareness stream ``default`` (YJS-PROTOCOL 5.1)."""
        headers = _to_create_headers(request.headers)
        body = await self._host.read_body(request, principal)
        await self._writer.validate_initial_body(body)
        command = requests.decode_create(document.log_path, headers, body, None, None, principal.owner(), self._limits)
        # The browser client opens a document with one PUT. That must also work while the deployment is read-only.
        outcome = await confirm_existing(self._streams, command) or await self._streams.submit(command)
        return _respond_to_create(request, outcome, has_updates=bool(body))

    async def _confirm_existing(self, request: Request, document: Document, principal: Principal) -> Response:
        """Serve the PUT of a principal that may not create the document. The body is never read."""
        headers = _to_create_headers(request.headers)
        command = requests.decode_create(document.log_path, headers, b"", None, None, None, self._limits)
        outcome = await confirm_existing(self._streams, command)
        if outcome is None:
            principal.deny("create", document.scope_path)
        return _respond_to_create(request, outcome, has_updates=requests.has_body(request.headers))

    async def _delete(self, _request: Request, document: Document, _principal: Principal) -> Response:
        """Delete a document and then its awareness markers. A retry gets 404, but deletes the remaining markers."""
        outcome = await self._streams.submit(Delete(document.log_path))
        try:
            await self._awareness.delete_orphaned_markers(document)
        except ClusterError as error:
            raise OutcomeUnknown(f"the document is deleted, but its awareness streams may remain: {error}") from None
        return responses.from_outcome(outcome)

    # -------------------------------------------------------------------------------------------------------- reads

    async def _read(self, request: Request, document: Document, principal: Principal) -> Response | None:
        query = request.parse_query()
        offset = query.get("offset", "")
        if offset == SNAPSHOT:
            return await self._redirect_to_snapshot(document, query)
        if offset.endswith(f"_{SNAPSHOT}"):
            return await self._read_snapshot(request, document, offset.removesuffix(f"_{SNAPSHOT}"))
        read_request = requests.decode_read(to_read_query(query, "long-poll"), request.headers, principal)
        read_request = replace(read_request, reports_stream_id=True, allows_duplicates=True)  # Updates are idempotent.
        return await self._host.read(document.log_path, read_request, request)

    async def _redirect_to_snapshot(self, document: Document, query: Query) -> Response:
        """Redirect to the latest snapshot, or to the start of the stream if there is none (YJS-PROTOCOL 5.2)."""
        page = await self._streams.read(document.log_path, OffsetSentinel.START, 1)
        if not isinstance(page, Page):
            return responses.from_read_rejection(page)
        offset = OffsetSentinel.START.value if _extract_snapshot(page) is None else f"{_snapshot_key(page)}_{SNAPSHOT}"
        # The location is relative, so that it stays valid through any reverse proxy.
        location = b"?" + urlencode({**query, "offset": offset}).encode()
        return Response(307, [*COMMON, (b"location", location), (b"cache-control", REDIRECT_CACHE_CONTROL)])

    async def _read_snapshot(self, request: Request, document: Document, key: str) -> Response:
        """Return the snapshot with the given key as one update without a length prefix (YJS-PROTOCOL 5.3)."""
        try:
            offsets.parse(key)
        except ValueError:
            raise BadRequest("offset", "is not a valid snapshot offset; request offset=snapshot to get one") from None
        page = await self._streams.read(document.log_path, OffsetSentinel.START, 1)
        if not isinstance(page, Page):
            return responses.from_read_rejection(page)
        update = _extract_snapshot(page)
        if update is None or _snapshot_key(page) != key:
            message = "snapshot does not exist or was superseded; request offset=snapshot to get the latest one"
            return responses.problem(404, "SNAPSHOT_NOT_FOUND", message)
        content_type = (b"content-type", BINARY.encode())
        headers = [*COMMON, content_type, responses.next_offset(page.next), (b"cache-control", caching.NO_STORE)]
        response = Response(200, [*headers, (b"vary", b"accept-encoding")], update)
        selection = codings.negotiate(request.headers.get(b"accept-encoding"), len(update))
        self._metrics.read_bytes += len(update)
        if selection is not None:
            await self._host.compressor.compress(response, selection, page, variant=SNAPSHOT)
        self._host.budget.check(len(response.body))
        return response


def _resolve(request: Request) -> tuple[str, Document]:
    document = paths.parse_document(request.path[len(paths.PREFIX) :])
    if request.method not in METHODS:
        raise RequestRejected(method_not_allowed())
    kind = "awareness" if "awareness" in request.parse_query() else "document"
    return f"yjs.{kind}.{request.method.lower()}", document


def _authorize_disconnect(request: Request, document: Document, principal: Principal) -> None:
    """Let a viewer send the close with which the browser client disconnects. Any other POST needs ``append``."""
    is_disconnect = is_close(request.headers) and not requests.has_body(request.headers)
    if not (is_disconnect and principal.scopes.allows("read", document.scope_path)):
        principal.check("append", document.scope_path)


def _to_create_headers(headers: Headers) -> Headers:
    """Return the headers of a PUT that apply to the document's stream. Raises BadRequest for another content type."""
    if headers.get(b"content-type", BINARY.encode()) != BINARY.encode():
        raise BadRequest("Content-Type", f"must be {BINARY}")
    kept = {name: value for name, value in headers.items() if not name.startswith((b"stream-closed", b"stream-lease"))}
    return {**kept, b"content-type": BINARY.encode()}


def _respond_to_create(request: Request, outcome: Outcome, *, has_updates: bool) -> Response:
    """Build the response to a PUT. An existing document does not store the body, so success would be misleading."""
    if has_updates and isinstance(outcome, Created) and outcome.existed:
        message = "the document already exists, so the updates in the body were not stored; send them with POST"
        return responses.problem(409, "INVALID_REQUEST", message)
    return responses.from_outcome(outcome, request.origin + request.path)


def _extract_snapshot(first_page: Page) -> bytes | None:
    """Return the compacted prefix of a document if it is exactly one update, and otherwise None.

    The prefix of a large document consists of several updates. Clients are then redirected to the start of the stream,
    where they read these updates one by one.
    """
    if not first_page.records or first_page.next.position != first_page.compacted_upto:
        return None
    updates = lib0.split(first_page.content)
    return updates[0] if len(updates) == 1 else None


def _snapshot_key(first_page: Page) -> str:
    """Return the key of the snapshot. Clients resume at the key plus one, so it is the snapshot's end minus one."""
    return str(Offset(first_page.next.generation, first_page.next.position - 1))
