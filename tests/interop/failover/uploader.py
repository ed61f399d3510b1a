"""A bulk uploader, which competes with the other clients for the limits on bytes in flight."""

import contextlib
import os
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import httpx

from tests.support.server_process import READY_TIMEOUT_S, Server

HEADERS = {"Content-Type": "application/octet-stream"}
RETRY_DELAY_S = 1.0


@dataclass
class Upload:
    """The progress of one connection, which appends to its own stream."""

    url: str
    acknowledged_bytes: int = 0
    error: str = ""


class Uploader:
    """A client that sends large appends over several connections, and retries those that get 429 or 503."""

    def __init__(self, http: httpx.Client, urls: Sequence[str], append_bytes: int) -> None:
        self.uploads = [Upload(url) for url in urls]
        self._http = http
        self._body = os.urandom(append_bytes)  # Random, so that the store cannot compress it.
        self._stopped = threading.Event()

    @property
    def acknowledged_bytes(self) -> int:
        return sum(upload.acknowledged_bytes for upload in self.uploads)

    @property
    def errors(self) -> list[str]:
        return [f"{upload.url}: {upload.error}" for upload in self.uploads if upload.error]

    def run(self, upload: Upload) -> None:
        """Append until ``stop`` or the first error that a client cannot safely retry."""
        while not self._stopped.is_set():
            try:
                response = self._http.post(upload.url, content=self._body)
            except httpx.TransportError as error:
                upload.error = repr(error)
                return
            if response.is_success:
                upload.acknowledged_bytes += len(self._body)
            elif response.status_code in (429, 503):
                self._stopped.wait(RETRY_DELAY_S)
            else:
                upload.error = f"{response.status_code} {response.text}"
                return

    def stop(self) -> None:
        """Send no further append. Those in flight continue."""
        self._stopped.set()

    def check(self) -> None:
        """Assert that no append has failed, and that each stream holds exactly the acknowledged bytes."""
        assert not self.errors, self.errors
        for upload in self.uploads:
            offset = httpx.head(upload.url, timeout=READY_TIMEOUT_S, trust_env=False).headers["Stream-Next-Offset"]
            stored_bytes = int(offset.rpartition("_")[2])
            assert stored_bytes == upload.acknowledged_bytes, upload


@contextlib.contextmanager
def running_uploader(servers: Sequence[Server], *, connections: int, append_bytes: int) -> Iterator[Uploader]:
    """Upload over ``connections`` connections to each server. At the end, wait for the appends in flight."""
    urls = [
        server.stream(f"upload/{index}/{number}")
        for index, server in enumerate(servers)
        for number in range(connections)
    ]
    with (
        httpx.Client(headers=HEADERS, timeout=READY_TIMEOUT_S, trust_env=False) as http,
        ThreadPoolExecutor(len(urls)) as threads,
    ):
        for url in urls:
            http.put(url).raise_for_status()
        uploader = Uploader(http, urls, append_bytes)
        results = threads.map(uploader.run, uploader.uploads)
        try:
            yield uploader
        finally:
            uploader.stop()
        list(results)  # Raises the exception of a thread.
    print(f"uploaded {uploader.acknowledged_bytes >> 20} MiB")
