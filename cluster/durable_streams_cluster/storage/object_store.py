"""The ``Bucket`` of a real process: an S3-compatible bucket, or a directory for development."""

import asyncio
import atexit
import re
import sys
import threading
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from typing import TypeVar

import obstore
from obstore.exceptions import BaseError, PermissionDeniedError
from obstore.store import LocalStore, S3Store

from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.storage.bucket import BucketRefused
from durable_streams_cluster.telemetry.metrics import Metric, counter
from durable_streams_common.fsync import fsync_directory, full_fsync

T = TypeVar("T")

REQUEST_TIMEOUT_S = 4.0
"""Time limit of a request, in addition to its transfer time. It is below the limit of a query from another shard."""
MIN_BYTES_PER_S = MIB
"""The slowest transfer that does not time out."""
_LIST_PAGE_BYTES = 16 * MIB
"""The transfer size whose time limit applies to one page of a listing, which some stores produce slowly."""
_EXIT_POLLS, _EXIT_POLL_S = 500, 0.01

# obstore reports most responses as a generic error, so only the message tells them apart.
_REFUSED = re.compile(r"status code: (301|400|401|403|404)|Received redirect|rust future panicked")
_BEYOND_END = re.compile(r"status code: 416|Requested range was invalid")
_ADVICE = (
    "Next step: check that the bucket exists, that AWS_ENDPOINT_URL is unset or starts with https:// or http://, and "
    "that AWS_REGION and the AWS credentials allow this node to list, read, write and delete its objects"
)


@atexit.register
def _wait_for_library_threads() -> None:
    """Delay the exit while a thread that Python did not start is running Python code.

    A thread of obstore releases the GIL when it wakes the event loop. If the interpreter begins to finalize before that
    thread has the GIL again, CPython calls ``pthread_exit``, which aborts the process when it unwinds Rust frames.
    """
    for _ in range(_EXIT_POLLS):
        if sys._current_frames().keys() <= {thread.ident for thread in threading.enumerate()}:
            return
        SystemClock().sleep(_EXIT_POLL_S)


class ObjectStoreBucket:
    """A ``Bucket`` that uses the obstore library, which reads the standard ``AWS_*`` environment variables."""

    def __init__(self, url: str) -> None:
        """Prepare access to ``s3://BUCKET/PREFIX`` or to a directory. Raises ConfigError."""
        self._url = url
        self._requests = Counter[tuple[str, str]]()
        self._store: LocalStore | S3Store
        if not url.startswith("s3://"):
            if not Path(url).is_dir():  # It is not created, because it may be a mount point or a mistyped path.
                raise ConfigError(f"bucket: {url} is not a directory. Next step: create or mount it")
            self._store = LocalStore(url)
            return
        try:
            self._store = S3Store.from_url(
                url,
                # Only an explicit endpoint can have the scheme http. ``_request`` sets the time limits.
                client_options={"allow_http": True, "timeout": timedelta(hours=1)},
                retry_config={"max_retries": 2},
            )
        except (BaseError, ValueError) as error:
            raise ConfigError(f"bucket: cannot use {url}: {_summarize(error)}. {_ADVICE}") from None

    async def put(self, path: str, content: bytes) -> None:
        """Store an object with one request."""
        await self._request("put", self._put(path, content), len(content))

    async def get(self, path: str, start: int, end: int) -> bytes:
        """Return a byte range of an object."""
        return await self._request("get", self._get(path, start, end), end - start)

    async def list_paths(self, prefix: str) -> list[str]:
        """Return the paths of the objects under a prefix."""
        pages, paths = obstore.list(self._store, prefix, chunk_size=1_000), list[str]()
        while page := await self._request("list", _next_page(pages), _LIST_PAGE_BYTES if paths else 0):
            paths += (entry["path"] for entry in page)
        return paths

    async def delete(self, path: str) -> None:
        """Delete an object."""
        await self._request("delete", self._delete(path), 0)

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the request counts."""
        samples = {
            (operation, result): self._requests[operation, result]
            for operation in ("put", "get", "list", "delete")
            for result in ("ok", "error")
        }
        yield counter("bucket_requests", "Requests of this node to the bucket.", samples, "operation", "result")

    async def _put(self, path: str, content: bytes) -> None:
        await obstore.put_async(self._store, path, content, use_multipart=False)
        if isinstance(self._store, LocalStore):
            await asyncio.to_thread(_sync_file, Path(self._url, path))

    async def _get(self, path: str, start: int, end: int) -> bytes:
        try:
            return bytes(await obstore.get_range_async(self._store, path, start=start, end=end))
        except (FileNotFoundError, BaseError) as error:
            if isinstance(error, FileNotFoundError) or _BEYOND_END.search(str(error)):
                return b""
            raise

    async def _delete(self, path: str) -> None:
        try:
            await obstore.delete_async(self._store, path)
        except FileNotFoundError:
            return

    async def _request(self, operation: str, request: Awaitable[T], size: int) -> T:
        timeout_s = REQUEST_TIMEOUT_S + size / MIN_BYTES_PER_S
        try:
            async with asyncio.timeout(timeout_s):
                result = await request
        except Exception as error:  # obstore raises an unnamed class if the endpoint is malformed.
            self._requests[operation, "error"] += 1
            cause = _summarize(error) or f"no response within {timeout_s:.0f} s"
            is_refused = isinstance(error, PermissionDeniedError) or _REFUSED.search(cause)
            error_type = BucketRefused if is_refused else Unavailable
            raise error_type(f"cannot {operation} objects in {self._url}: {cause}. {_ADVICE}") from None
        self._requests[operation, "ok"] += 1
        return result


async def _next_page(pages: AsyncIterator[Sequence[T]]) -> Sequence[T]:
    # The built-in ``anext(pages, default)`` fails with SystemError for an iterator that returns futures.
    async for page in pages:
        return page
    return ()


def _summarize(error: Exception) -> str:
    """Return an error's message on one line, without obstore's debug output and the markup of an S3 response."""
    message, _, body = str(error).partition("\n\nDebug source")[0].partition("<?xml")
    return " ".join([*message.split(), *re.findall(r"<Code>(\w+)</Code>", body)])


def _sync_file(path: Path) -> None:
    """Make a new file and its prefix directory durable, which obstore does not do."""
    with path.open("rb") as file:
        full_fsync(file.fileno())
    fsync_directory(path.parent)
    fsync_directory(path.parent.parent)
