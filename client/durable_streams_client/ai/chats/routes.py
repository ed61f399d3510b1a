"""The selection of the route that serves a page's request."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from urllib.parse import quote, unquote

from starlette.requests import Request
from starlette.responses import Response

from durable_streams_client.ai.chats.errors import RequestError
from durable_streams_client.ai.chats.user_limits import RequestMeter


@dataclass(frozen=True)
class RouteContext:
    """The argument of a route. ``params`` has the decoded segments of the path, by their names in the pattern."""

    request: Request
    params: dict[str, str]
    tenant: str
    user: str
    meter: RequestMeter

    def query(self, name: str) -> str:
        """Return a query parameter, or an empty string."""
        return self.request.query_params.get(name, "")


Route = Callable[[RouteContext], Awaitable[Response]]
Routes = Mapping[str, Route]
"""Routes by pattern, such as ``POST /:id/stop``."""


def find_route(routes: Routes, request: Request) -> tuple[str, dict[str, str]]:
    """Return the pattern of a request's route, and its parameters.

    Raises:
        RequestError: No route matches.
        TypeError: The application's route has no parameter ``path``.
    """
    segments = _split_path(request)
    for pattern in routes:
        method, _, path = pattern.partition(" /")
        names = path.split("/") if path else []
        if method != request.method or len(names) != len(segments):
            continue
        pairs = list(zip(names, segments, strict=True))
        if all(segment == name or (name.startswith(":") and segment) for name, segment in pairs):
            return pattern, {name[1:]: _decode_segment(segment) for name, segment in pairs if name.startswith(":")}
    text = f"the chat handler has no route {request.method} /{'/'.join(segments)}; it serves {', '.join(routes)}"
    raise RequestError(text, HTTPStatus.NOT_FOUND)


def _split_path(request: Request) -> list[str]:
    """Return the segments after the mount point. They stay percent-encoded, because a chat ID can contain a slash."""
    if "path" not in request.path_params:
        raise TypeError('the route of dispatch_request must end with "{path:path}", as in "/api/chat{path:path}"')
    path = request.scope["path"]
    mount_point = path.removesuffix(request.path_params["path"]).removesuffix("/")
    if not f"{path}/".startswith(f"{mount_point}/"):
        raise RequestError(f"{path} is not under {mount_point}", HTTPStatus.NOT_FOUND)
    raw_path = quote(request.scope["raw_path"], safe="/%") if request.scope.get("raw_path") else quote(path)
    # Count from the end, because middleware may have rewritten the start of the decoded path.
    raw_segments = raw_path.removesuffix("/").split("/")
    slash_count = path.removeprefix(mount_point).count("/") - raw_path.endswith("/")
    segments: list[str] = []
    while slash_count > 0 and raw_segments:
        segments.append(raw_segments.pop())
        slash_count -= 1 + unquote(segments[-1]).count("/")
    return segments[::-1]


def _decode_segment(segment: str) -> str:
    try:
        return unquote(segment, errors="strict")
    except UnicodeDecodeError:
        raise RequestError(f'the path segment "{segment}" is not percent-encoded UTF-8') from None
