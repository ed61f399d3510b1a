"""The part of ``durable-streams migrate`` that copies Yjs documents.

This server does not store a document where the reference server does, so its updates must go through the Yjs API. The
target compacts documents, so it cannot be compared with the source byte by byte. But updates are idempotent: a run
sends each one that it does not find on the target, and a repeated update changes nothing.
"""

import re

from durable_streams_client.streams.paging import read_pages
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.http.codec import resolve_base_url
from durable_streams_proto import lib0

CONTENT_TYPE = "application/octet-stream"
BATCH_BYTES = 64 * 1024
"""The maximum size of an append, unless it holds a single larger update."""
_API_PATH = re.compile(r"/v1/yjs/(?P<document>[^/]+/docs/.+)")
_STORAGE_PATH = re.compile(r"/yjs/(?P<document>[^/]+/docs/[^.]+)/\.(?P<part>updates|index|snapshots/.+|awareness/.+)\Z")
"""The streams in which the reference server stores a document. Only ``.updates`` has its whole history."""


def find_document(url_path: str) -> str | None:
    """Return ``SERVICE/docs/NAME`` if the decoded path of a source URL belongs to a document, and otherwise None.

    Raises:
        ValueError: The path is an auxiliary stream of a document.
    """
    if match := _STORAGE_PATH.search(url_path):
        if match["part"] != "updates":
            raise ValueError(
                f"this is an auxiliary stream of a Yjs document; list only yjs/{match['document']}/.updates, "
                "which has all of its content"
            )
        return match["document"]
    if match := _API_PATH.search(url_path):
        return match["document"]
    return None


def build_api_url(target: str) -> str:
    """Return the URL of the target's Yjs API. Raises ValueError if ``--target`` does not determine it."""
    if target.startswith(("http://", "https://")):
        base_url = resolve_base_url(target)
        if base_url.endswith("/v1/stream"):
            return f"{base_url.removesuffix('/stream')}/yjs"
    raise ValueError("a Yjs document can be copied only over HTTP; pass --target http(s)://HOST:PORT/v1/stream")


async def append_missing_updates(target: Stream, data: bytes) -> int:
    """Append the length-prefixed updates in ``data`` that the document lacks, and return their size in bytes.

    Raises:
        ValueError: ``data`` is not a sequence of length-prefixed updates.
    """
    try:
        updates = lib0.split(data)
    except ValueError as error:
        raise ValueError(f"the source is not a valid Yjs document: {error}") from None
    existing: set[bytes] = set()
    async for page in read_pages(target):
        existing.update(lib0.iter_updates(page.data))
    missing = [lib0.frame(update) for update in updates if update not in existing]
    batch = bytearray()
    for frame in missing:
        if batch and len(batch) + len(frame) > BATCH_BYTES:
            await target.append(bytes(batch))
            batch.clear()
        batch += frame
    if batch:
        await target.append(bytes(batch))
    return sum(map(len, missing))
