"""Assembly of the declared operations into an OpenAPI 3.1 document, and the response to ``GET /openapi.json``."""

import zlib
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from http import HTTPStatus
from typing import Any

import msgspec

from durable_streams_cluster.common.version import __version__
from durable_streams_cluster.http_api import caching, codings
from durable_streams_cluster.http_api.compressor import ResponseCompressor
from durable_streams_cluster.http_api.headers import COMMON, Headers
from durable_streams_cluster.http_api.openapi import general, streams
from durable_streams_cluster.http_api.openapi.model import (
    ANY_STATUS,
    STRING,
    Content,
    Error,
    Header,
    Operation,
    Parameter,
    Query,
    Section,
    Segment,
    Success,
    explain,
    one_of,
    record,
)
from durable_streams_cluster.http_api.responses import Response

Json = dict[str, Any]

_MAX_CACHED_ORIGINS = 8
"""Clients choose the base URL through the Host header, so the cache must be bounded."""
_LOCATIONS = {Header: "header", Query: "query", Segment: "path"}
_INFO = {
    "title": "durable-streams-cluster",
    "version": __version__,
    "description": "The Durable Streams protocol, replicated and durable. The auth file may grant scopes to requests "
    "without credentials. The page *Error codes* of the documentation explains each code and when to retry.",
    "license": {"name": "Apache License 2.0", "identifier": "Apache-2.0"},
}
_ERROR = record(
    {
        "error": record(
            {"code": STRING, "message": explain(STRING, "For people. Programs should test `code`.")},
            field=explain(STRING, "The header, parameter or part of the request that caused the error."),
            limit=explain(STRING, "The name of the limit that has rejected the request."),
        )
    }
)


@dataclass
class _Rendition:
    """The description for one base URL, with its compressed forms."""

    body: bytes
    tag: str
    encoded: dict[str, bytes] = field(default_factory=dict)

    @property
    def size(self) -> int:
        return len(self.body)


class OpenApiDocument:
    """The description of one application. It is encoded once, and compressed once per base URL and coding."""

    def __init__(
        self, extensions: Sequence[Section], compressor: ResponseCompressor, *, has_authentication: bool
    ) -> None:
        self._extensions = extensions
        self._compressor = compressor
        self._has_authentication = has_authentication
        self._render_cached = lru_cache(_MAX_CACHED_ORIGINS)(self._render)

    async def response(self, origin: bytes, request_headers: Headers) -> Response:
        """Return the description for a client that reaches the application at the base URL ``origin``.

        Raises:
            BadRequest: The client refuses every coding.
            Overloaded: The response budget is exhausted.
        """
        rendition = self._render_cached(origin)
        selection = codings.negotiate(request_headers.get(b"accept-encoding"), rendition.size)
        etag = caching.format_etag(rendition.tag.encode(), None if selection is None else selection.coding)
        headers = [*COMMON, (b"etag", etag), (b"cache-control", b"no-cache"), (b"vary", b"accept-encoding")]
        if caching.matches(request_headers.get(b"if-none-match"), etag):
            return Response(304, headers)
        response = Response(200, [*headers, (b"content-type", b"application/json")], rendition.body)
        return response if selection is None else await self._compressor.compress(response, selection, rendition)

    def _render(self, origin: bytes) -> _Rendition:
        members, checksum = self._encoded
        servers = msgspec.json.encode([{"url": origin.decode("latin-1") or "/"}])
        body = b'{"openapi":"3.1.0","servers":%b,%b' % (servers, members)
        return _Rendition(body, f"{zlib.crc32(servers, checksum):08x}")

    @cached_property
    def _encoded(self) -> tuple[bytes, int]:
        """The members that are the same for all clients, with the closing brace, and their checksum."""
        document = _Builder(self._has_authentication).build(all_sections(self._extensions))
        members = msgspec.json.encode(document)[1:]
        return members, zlib.crc32(members)


def all_sections(extensions: Sequence[Section]) -> list[Section]:
    """Return the sections that have operations, given those of the extensions."""
    views = {name: text for section in extensions for name, text in section.views.items()}
    return [streams.describe(views), general.SECTION, *(section for section in extensions if section.operations)]


def group_by_status(errors: Iterable[Error]) -> dict[int, list[Error]]:
    """Return the errors by status, both in ascending order."""
    groups = defaultdict[int, list[Error]](list)
    for error in sorted(errors, key=lambda error: (error.status, error.code)):
        groups[error.status].append(error)
    return groups


class _Builder:
    """A converter from declarations to OpenAPI objects. What several operations share goes into ``components``."""

    def __init__(self, has_authentication: bool) -> None:
        self._has_authentication = has_authentication
        self._components = defaultdict[str, Json](dict)

    def build(self, sections: Sequence[Section]) -> Json:
        """Return the document without ``openapi`` and ``servers``."""
        paths = defaultdict[str, Json](dict)
        webhooks: Json = {}
        for section in sections:
            listener_errors = general.LISTENER_ERRORS if section.server is None else ()
            for operation in section.operations:
                paths[operation.path][operation.method.lower()] = self._operation(section, operation, listener_errors)
            for webhook in section.webhooks:
                webhooks[webhook.name] = {webhook.method.lower(): self._operation(section, webhook, ())}
        tags = [{"name": section.title, "description": section.description} for section in sections]
        return {"info": _INFO, "tags": tags, "paths": paths, "webhooks": webhooks, "components": self._components}

    def _share(self, kind: str, name: str, value: Any) -> Json:
        """Add a component and return a reference to it. Different components with one name get a numeric suffix."""
        key = name
        count = 1
        while self._components[kind].setdefault(key, value) != value:
            count += 1
            key = f"{name}.{count}"
        return {"$ref": f"#/components/{kind}/{key}"}

    def _operation(self, section: Section, operation: Operation, listener_errors: Sequence[Error]) -> Json:
        responses = {str(status or "default"): self._success(each) for status, each in operation.responses.items()}
        errors = [*operation.errors, *listener_errors]
        for status, group in group_by_status(errors).items():
            alternative = operation.responses.get(status) or operation.responses.get(ANY_STATUS)
            responses[str(status)] = self._error(group, alternative, has_body=operation.method != "HEAD")
        scopes = f"Required scope: {operation.scopes}." if operation.scopes and self._has_authentication else ""
        body = {"required": operation.is_body_required, "content": _media_types(operation.body)}
        fields = {
            "operationId": operation.name,
            "tags": [section.title],
            "summary": operation.summary,
            "description": f"{operation.description}\n\n{scopes}".strip(),
            "x-routes": operation.routes,
            "servers": section.server and [section.server],
            "parameters": [self._parameter(parameter) for parameter in operation.parameters],
            "requestBody": operation.body and body,
            "responses": dict(sorted(responses.items())),
        }
        return {**_without_empty(fields), "security": self._security(operation)}

    def _security(self, operation: Operation) -> list[Json]:
        credentials = operation.credentials
        if not credentials and operation.scopes and self._has_authentication:
            is_safe = operation.method in ("GET", "HEAD")
            credentials = [each for each in general.CREDENTIALS if is_safe or each is not general.QUERY_TOKEN]
        for name, description, scheme in credentials:
            self._components["securitySchemes"][name] = {**scheme, "description": description}
        return [{credential.name: []} for credential in credentials]

    def _parameter(self, parameter: Parameter) -> Json:
        value = {"name": parameter.name, "in": _LOCATIONS[type(parameter)], **_value(parameter)}
        return self._share("parameters", parameter.name, value)

    def _success(self, success: Success) -> Json:
        headers = {header.name: self._share("headers", header.name, _value(header)) for header in success.headers}
        content = _media_types(success.content)
        return _without_empty({"description": success.description, "headers": headers, "content": content})

    def _error(self, errors: Sequence[Error], alternative: Success | None, *, has_body: bool) -> Json:
        """Return the response for the errors of one status. ``alternative`` is another response with that status."""
        codes = list(dict.fromkeys(error.code for error in errors))
        code_schema = {"properties": {"error": {"properties": {"code": one_of(*codes)}}}}
        content: Content = {"application/json": {"allOf": [self._share("schemas", "Error", _ERROR), code_schema]}}
        description = f"{HTTPStatus(errors[0].status).phrase}: {', '.join(f'`{code}`' for code in codes)}."
        headers = [header for error in errors for header in error.headers]
        if alternative is not None:
            content = alternative.content
            description = f"{description} Or: {alternative.description}"
            headers += alternative.headers
        response = self._success(Success(description, headers, content if has_body else {}))
        return self._share("responses", str(errors[0].status), response)


def _value(parameter: Parameter) -> Json:
    fields = {"description": parameter.description, "required": parameter.is_required, "schema": parameter.schema}
    return _without_empty(fields)


def _media_types(content: Content) -> Json:
    return {media_type: {"schema": schema} for media_type, schema in content.items()}


def _without_empty(fields: Json) -> Json:
    return {name: value for name, value in fields.items() if value}
