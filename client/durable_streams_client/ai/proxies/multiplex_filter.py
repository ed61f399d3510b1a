"""Authorization of each stream of a multiplexed read, for ``ReadProxy``."""

import asyncio
import json
import re
from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import parse_qsl, quote, unquote, urlencode

from durable_streams_client.transport.http.sse import parse_event

FORWARDED_PARAMS = (
    "offset",
    "live",
    "cursor",
    "tail",
    "before",
    "since",
    "limit",
    "paged",
    "data_encoding",
    "lastEventId",
    "view",
    "key",  # The server rejects this filter. Dropping it would pass off unfiltered data as filtered.
)
MAX_ENTRIES = {"streams": 10_000, "prefixes": 100}
"""The server's limits. They also bound the number of authorization checks before the request is forwarded."""

Entries = dict[str, list[dict[str, Any]]]
"""The ``streams`` and ``prefixes`` of a request."""

_VISIBLE_ASCII = re.compile(r"[!-~]*")
_DENIAL = b'{"status":403,"code":"forbidden","message":"not authorized to read this stream","retrying":false}'


def is_valid_path(path: str) -> bool:
    """Return whether a path names a stream. An empty or dot segment could bypass the authorization check."""
    return {"", ".", ".."}.isdisjoint(path.split("/")) and not path.startswith("__ds/")


class MultiplexFilter:
    """The filter of one request and its response.

    An entry's ID has no space. A label with a space therefore always ends with a URL that the server has chosen.

    Attributes:
        denials: The ``error`` events of the entries that were removed from the request.
    """

    def __init__(self, allow: Callable[[str], Awaitable[bool]]) -> None:
        self._allow = allow
        self._named_paths: set[str] = set()
        """The allowed streams and prefixes of the request."""
        self._decisions: dict[str, bool] = {}
        """Whether each stream under a prefix is allowed, by its URL."""
        self.denials: list[bytes] = []

    async def filter_request(self, request: Entries) -> bytes:
        """Return a body with only the allowed entries, or no bytes if there are none."""
        allowed: dict[str, list[object]] = {}
        for kind, entries in request.items():
            for entry in entries:
                await asyncio.sleep(0)  # There may be thousands, and ``allow`` need not yield to other requests.
                encoded_path, _, query = entry["url"].partition("?")
                path = unquote(encoded_path)
                # A prefix may end anywhere in a path.
                if is_valid_path(path if kind == "streams" else f"{path}x") and await self._allow(path):
                    self._named_paths.add(path)
                    # Encode the URL again, so that the server reads exactly the path that was checked.
                    names = FORWARDED_PARAMS if kind == "streams" else ("data_encoding",)
                    query = urlencode([pair for pair in parse_qsl(query, keep_blank_values=True) if pair[0] in names])
                    allowed.setdefault(kind, []).append(entry | {"url": f"{quote(path)}?{query}".removesuffix("?")})
                else:
                    self.denials.append(b"event: error\ndata:%b\nid:%b\n\n" % (_DENIAL, entry["id"].encode()))
        return json.dumps(allowed, separators=(",", ":")).encode() if allowed else b""

    def list_allowed_paths(self) -> list[str]:
        """Return the streams and prefixes whose events the client may receive at present."""
        return [*self._named_paths, *(unquote(url) for url, is_allowed in self._decisions.items() if is_allowed)]

    async def allows_event(self, raw_event: bytes) -> bool:
        """Return whether the client may receive an event of the response."""
        event = parse_event(raw_event)
        _, is_under_prefix, url = event.id.partition(" ")
        if not is_under_prefix:
            return True
        if event.type == "changed":  # No data follows, and the prefix may have any number of streams.
            return await self._allow(unquote(url))
        # The next stream at a path may have another owner, and its ``created`` event need not follow a ``deleted``.
        if event.type == "created" or url not in self._decisions:
            self._decisions[url] = await self._allow(unquote(url))
        # No data follows for a skipped stream. There may be thousands, which the proxy need not check periodically.
        is_skipped = event.type == "created" and json.loads(event.data).get("skipped")
        return self._decisions.pop(url) if is_skipped or event.type == "deleted" else self._decisions[url]


def decode_request(body: bytes) -> Entries:
    """Return the entries of a request, each with a URL and an ID. The server validates their other fields.

    Raises:
        ValueError: The request is invalid.
    """
    try:
        request: Entries = json.loads(body)
        if any(len(entries) > MAX_ENTRIES[kind] for kind, entries in request.items()):
            raise ValueError(f"the request has too many entries; the limits are {MAX_ENTRIES}")
        entries = [entry for entries in request.values() for entry in entries]
        for entry in entries:
            entry["id"] = entry.get("id") or entry["url"] or "*"
            if not _VISIBLE_ASCII.fullmatch(entry["url"] + entry["id"]):
                raise ValueError("a url or an id must consist of visible ASCII characters, without spaces")
    except AttributeError, KeyError, TypeError, RecursionError:
        raise ValueError('the body must have the form {"streams": [{"url": ...}], "prefixes": [...]}') from None
    if not entries or len({entry["id"] for entry in entries}) < len(entries):
        raise ValueError("the body must name at least one stream or prefix, and their IDs must differ")
    return request
