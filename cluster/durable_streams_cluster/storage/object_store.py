"""The ``Bucket`` of a real process: an S3-compatible bucket, or a directory for development."""

import asyncio
import atexit
import html
import os
import re
import sys
import threading
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import obstore
from obstore.exceptions import BaseError, PermissionDeniedError
from obstore.store import LocalStore, S3Store

from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.common.threads import DISK_TIMEOUT_S, MAX_READ_THREADS, BlockingRunner
from durable_streams_cluster.storage.bucket import BucketRefused
from durable_streams_cluster.telemetry.metrics import Metric, counter
from durable_streams_common.fsync import fsync_directory, full_fsync
from durable_streams_common.s3_advice import add_advice
from durable_streams_common.text_files import read_pem
from durable_streams_common.user_agent import USER_AGENT

if TYPE_CHECKING:
    from obstore import ObjectMeta
    from obstore.store import ClientConfig, S3Config, S3Credential

    from durable_streams_common.s3 import S3Settings


REQUEST_TIMEOUT_S = 4.0
"""Time limit of a request, in addition to its transfer time. It is below the limit of a query from another shard."""
MIN_BYTES_PER_S = MIB
"""The slowest transfer that does not time out."""
_LIST_PAGE_BYTES = 16 * MIB
"""The transfer size whose time limit applies to one page of a listing, which some stores produce slowly."""
_CREDENTIALS_LIFETIME_S = 360
"""obstore asks for credentials again 5 minutes before this time. boto3 renews them 10 minutes before they expire."""
_MAX_CAUSE_CHARS = 1_000
_MAX_SYNC_THREADS = 8
_EXIT_POLLS = 500
_EXIT_POLL_S = 0.01

# obstore reports most responses as a generic error, so only the message tells them apart.
_REFUSED = re.compile(
    r"status code: (301|400|401|403)|Received redirect|rust future panicked"
    r"|An error occurred \((AccessDenied|InvalidIdentityToken)\)"  # boto3 could not assume a role.
)
_STORE_NOT_FOUND = re.compile(r"status code: 404.*?<Code>(?P<code>[^<]*)<", re.DOTALL)
"""A 404 from the store itself. A proxy that has no route to the store sends a 404 without an S3 error code."""
_NOT_PARTIAL = "Received non-partial response"
_BEYOND_END = re.compile(r"status code: 416|Requested range was invalid")
_WRONG_REGION = re.compile(r"Received redirect without LOCATION|<Region>(?P<region>[\w-]+)</Region>")
_CHECKSUM_REQUIRED = re.compile(r"status code: 400.*(checksum|content-?md5)", re.IGNORECASE)
_CONNECTION_FAILURE = re.compile(r'(?:message|error): "(.*)"|error: (Invalid(?:Certificate|Message)\([^)]*)')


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
    """A ``Bucket`` that uses the obstore library, whose transfers do not compete with the event loop for the GIL."""

    def __init__(self, url: str) -> None:
        """Prepare access to ``s3://BUCKET/PREFIX`` or to a directory. Raises ConfigError."""
        self._url = url
        self._requests = Counter[tuple[str, str]]()
        # Both libraries read the process's AWS_* variables themselves.
        self._environ: Mapping[str, str] = os.environ  # noqa: TID251
        self._reopen_lock = asyncio.Lock()
        self._reopens = BlockingRunner("adapting to the bucket's settings", REQUEST_TIMEOUT_S, MAX_READ_THREADS)
        self._file_syncs = BlockingRunner("syncing the object", DISK_TIMEOUT_S, _MAX_SYNC_THREADS)
        self._store: LocalStore | S3Store
        if not url.startswith("s3://"):
            if not Path(url).is_dir():  # It is not created, because it may be a mount point or a mistyped path.
                raise ConfigError(f"bucket: {url} is not a directory. Next step: create or mount it")
            self._store = LocalStore(url)
            return
        try:
            self._store = _open_s3(url, self._environ)
        except (BaseError, ValueError) as error:
            raise ConfigError(f"bucket: cannot use {url}: {add_advice(_summarize(error))}") from None

    async def put(self, path: str, content: bytes) -> None:
        """Store an object with one request."""
        await self._request("put", self._send_to_region(partial(self._put, path, content)), len(content))

    async def get(self, path: str, start: int, end: int) -> bytes:
        """Return a byte range of an object."""
        return await self._request("get", self._send_to_region(partial(self._get, path, start, end)), end - start)

    async def list_paths(self, prefix: str) -> list[str]:
        """Return the paths of the objects under a prefix."""

        async def start_listing() -> tuple[AsyncIterator[Sequence[ObjectMeta]], Sequence[ObjectMeta]]:
            pages = obstore.list(self._store, prefix, chunk_size=1_000)
            return pages, await _next_page(pages)

        pages, page = await self._request("list", self._send_to_region(start_listing), 0)
        paths = list[str]()
        while page:
            paths += (entry["path"] for entry in page)
            page = await self._request("list", _next_page(pages), _LIST_PAGE_BYTES)
        return paths

    async def delete(self, path: str) -> None:
        """Delete an object."""
        await self._request("delete", self._send_to_region(partial(self._delete, path)), 0)

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the request counts."""
        samples = {
            (operation, result): self._requests[operation, result]
            for operation in ("put", "get", "list", "delete")
            for result in ("ok", "error")
        }
        yield counter("bucket_requests", "Requests of this node to the bucket.", samples, "operation", "result")

    async def _put(self, path: str, content: bytes) -> None:
        store = self._store
        try:
            await obstore.put_async(store, path, content, use_multipart=False)
        except BaseError as error:
            if not isinstance(store, S3Store) or not _CHECKSUM_REQUIRED.search(_summarize(error)):
                raise
            await self._enable_checksums(store)
            await obstore.put_async(self._store, path, content, use_multipart=False)
        if isinstance(self._store, LocalStore):
            await self._file_syncs.run(_sync_file, Path(self._url, path))

    async def _enable_checksums(self, store: S3Store) -> None:
        """Send a checksum with every upload. Object Lock requires one, but some stores without it reject one."""
        async with self._reopen_lock:
            self._environ = {**self._environ, "AWS_CHECKSUM_ALGORITHM": "SHA256"}
            if self._store is store:
                region = store.config["region"]
                self._store = await self._reopens.run(_open_s3_in_region, self._url, self._environ, region)

    async def _get(self, path: str, start: int, end: int) -> bytes:
        try:
            return await self._get_range(path, start, end)
        except PermissionDeniedError:
            # A policy that limits listings to a prefix can make the store deny the read of a missing object.
            if await self._is_listed(path):
                raise
            return b""
        except (FileNotFoundError, BaseError) as error:
            if _BEYOND_END.search(str(error)) or await self._is_missing(path, error):
                return b""
            raise

    async def _get_range(self, path: str, start: int, end: int) -> bytes:
        try:
            return bytes(await obstore.get_range_async(self._store, path, start=start, end=end))
        except BaseError as error:
            if start > 0 or _NOT_PARTIAL not in str(error):
                raise
            # Some stores answer 200 if the range covers the whole object. obstore discards that response.
            response = await obstore.get_async(self._store, path)
            if response.meta["size"] > end:
                raise
            return bytes(await response.bytes_async())

    async def _is_missing(self, path: str, error: Exception) -> bool:
        """Return whether a request failed because its object does not exist. A listing confirms an ambiguous 404."""
        if not isinstance(error, FileNotFoundError):
            return False
        if isinstance(self._store, LocalStore):
            return True
        match = _STORE_NOT_FOUND.search(str(error))
        if match is not None and match["code"] == "NoSuchKey":
            return True
        return not await self._is_listed(path)

    async def _is_listed(self, path: str) -> bool:
        # A listing is sorted, and starts after its offset. obstore cannot list a prefix that is not a directory.
        pages = obstore.list(self._store, path.rpartition("/")[0], offset=path[:-1])
        while page := await _next_page(pages):
            if page[-1]["path"] >= path:
                return any(entry["path"] == path for entry in page)
        return False

    async def _delete(self, path: str) -> None:
        try:
            await obstore.delete_async(self._store, path)
        except FileNotFoundError as error:
            if not await self._is_missing(path, error):
                raise

    async def _request[T](self, operation: str, request: Awaitable[T], size: int) -> T:
        timeout_s = REQUEST_TIMEOUT_S + size / MIN_BYTES_PER_S
        try:
            async with asyncio.timeout(timeout_s):
                result = await request
        except Exception as error:  # obstore raises an unnamed class if the endpoint is malformed.
            self._requests[operation, "error"] += 1
            cause = _summarize(error) or f"no response within {timeout_s:.0f} s"
            is_refused = (
                isinstance(error, PermissionDeniedError)
                or _REFUSED.search(cause)
                or _STORE_NOT_FOUND.search(str(error))
            )
            error_type = BucketRefused if is_refused else Unavailable
            if isinstance(self._store, LocalStore):
                cause += ". Next step: check the directory's mount, permissions and free space"
            else:
                cause = add_advice(cause)
            raise error_type(f"cannot {operation} objects in {self._url}: {cause}") from None
        self._requests[operation, "ok"] += 1
        return result

    async def _send_to_region[T](self, send: Callable[[], Awaitable[T]]) -> T:
        """Send a request. If the bucket is in another region, switch to it and send the request again, like boto3."""
        store = self._store
        try:
            return await send()
        except BaseError as error:
            match = _WRONG_REGION.search(str(error))
            if match is None:
                raise
            async with self._reopen_lock:
                if self._store is store:
                    self._store = await self._reopens.run(_open_s3_in_region, self._url, self._environ, match["region"])
        return await send()


def _load_settings(url: str, environ: Mapping[str, str]) -> S3Settings:
    from durable_streams_common.s3 import S3Settings  # boto3 is slow to import, and a directory does not need it.

    return S3Settings(urlsplit(url).netloc, environ)


def _open_s3(url: str, environ: Mapping[str, str]) -> S3Store:
    """Return a client with the same settings as a backup repository. Raises ValueError or ``BaseError``."""
    settings = _load_settings(url, environ)
    endpoint = settings.endpoint
    if settings.is_virtual_hosted:
        endpoint = endpoint.replace("://", f"://{urlsplit(url).netloc}.")
    if environ.get("AWS_ENDPOINT_URL_S3", endpoint).rstrip("/") != endpoint:  # No argument of obstore overrides it.
        raise ValueError("AWS_ENDPOINT_URL_S3 is not supported for this store; use AWS_ENDPOINT_URL instead")
    config: S3Config = {
        "endpoint": endpoint,
        "region": settings.region,
        "virtual_hosted_style_request": settings.is_virtual_hosted,
        "disable_bulk_delete": True,  # Some stores lack DeleteObjects, which obstore uses even for one object.
    }
    if settings.is_amazon or environ.get("AWS_CHECKSUM_ALGORITHM"):
        config["checksum_algorithm"] = "SHA256"
    if settings.encryption is not None:
        config["server_side_encryption"] = settings.encryption
    if settings.kms_key_id is not None:
        config["sse_kms_key_id"] = settings.kms_key_id
    # Only an explicit endpoint can have the scheme http. ``_request`` sets the time limits.
    client_options: ClientConfig = {"allow_http": True, "timeout": timedelta(hours=1), "user_agent": USER_AGENT}
    if settings.ca_bundle is not None:
        client_options["root_certificate"] = read_pem(settings.ca_bundle)
    return S3Store.from_url(
        url,
        config=config,
        client_options=client_options,
        retry_config={"max_retries": 2},
        credential_provider=partial(_load_credentials, settings),
    )


def _open_s3_in_region(url: str, environ: Mapping[str, str], region: str | None) -> S3Store:
    """Return a client for a region. If it is None, ask the store for the bucket's region."""
    if region is None:
        settings = _load_settings(url, environ)
        region = settings.fetch_region() or settings.region
    return _open_s3(url, {**environ, "AWS_REGION": region})


def _load_credentials(settings: S3Settings) -> S3Credential:
    key_id, secret_key, token = settings.load_credentials()
    expires_at = datetime.fromtimestamp(SystemClock().wall_ms() / 1000 + _CREDENTIALS_LIFETIME_S, UTC)
    return {"access_key_id": key_id, "secret_access_key": secret_key, "token": token, "expires_at": expires_at}


async def _next_page[T](pages: AsyncIterator[Sequence[T]]) -> Sequence[T]:
    # The built-in ``anext(pages, default)`` fails with SystemError for an iterator that returns futures.
    async for page in pages:
        return page
    return ()


def _summarize(error: Exception) -> str:
    """Return an error's message on one line, with the store's explanation or the reason for a failed connection."""
    message, _, debug_output = str(error).partition("\n\nDebug source")
    # The other elements of a response can repeat the request's headers, which include the session token.
    explanation = re.findall(r"<(?:Code|Message|Details)>([^<]*)<", message)
    parts = [re.split(r"<\?xml|<Error", message)[0].rstrip(": \n"), *map(html.unescape, explanation)]
    if "HTTP error" in message and (match := _CONNECTION_FAILURE.search(debug_output)):
        parts.append(" ".join(re.findall(r"[^\s(),]+", match[1] or match[2])))
    return " ".join(": ".join(parts).split())[:_MAX_CAUSE_CHARS]


def _sync_file(path: Path) -> None:
    """Make a new file and its prefix directory durable, which obstore does not do."""
    with path.open("rb") as file:
        full_fsync(file.fileno())
    fsync_directory(path.parent)
    fsync_directory(path.parent.parent)
