"""Loads the file named by the ``auth-file`` setting, and reloads it when it changes."""

import asyncio
import http.client
import logging
import urllib.error
import urllib.request
from functools import partial
from pathlib import Path

from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.auth.jwks import JwksCache
from durable_streams_cluster.auth.policy import Issuer, Policy, is_url, parse
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.threads import FILE_READ_TIMEOUT_S, MAX_READ_THREADS, BlockingRunner
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_common.home import expand_home
from durable_streams_common.text_files import decode_text, describe_toml_error
from durable_streams_common.user_agent import USER_AGENT

MAX_FILE_BYTES = 16 * 1024 * 1024
MAX_JWKS_BYTES = 1024 * 1024
JWKS_FETCH_TIMEOUT_S = 5.0
"""The deadline of a JWKS fetch, from the DNS lookup to the last byte."""
JWKS_WAIT_S = 1.0
"""Maximum time for which a reload waits for the JWKS refresh, which then continues in the background."""

log = logging.getLogger(__name__)


class AuthFileReloader:
    """Keeps an ``Authenticator`` in sync with the auth file."""

    def __init__(self, path: str, clock: Clock, supervisor: Supervisor) -> None:
        """Load the file.

        Raises:
            ConfigError: The file is unreadable or invalid.
        """
        self._path = Path(path)
        self._clock = clock
        self._file_reads = BlockingRunner("reading the auth file", FILE_READ_TIMEOUT_S, MAX_READ_THREADS)
        self._jwks_loads = BlockingRunner("loading the JWKS", JWKS_FETCH_TIMEOUT_S, MAX_READ_THREADS)
        self._read_file = partial(_read, self._path, MAX_FILE_BYTES)
        try:
            self._text = self._file_reads.run_at_startup(self._read_file)
            self.policy = _parse(self._text)
        except (OSError, ValueError) as error:
            raise ConfigError(f"auth-file {path}: {_describe_error(error)}") from None
        self._jwks = JwksCache(self._load_jwks, clock)
        self.authenticator = Authenticator(self.policy, self._jwks, clock, supervisor)
        self._jwks_refreshes: dict[str, asyncio.Future[None]] = {}
        """The JWKS refreshes in progress, by location."""
        self.last_error = ""
        """The error of the latest reload, or empty if the file's current contents are in effect."""

    async def reload(self) -> None:
        """Apply changes to the file and to the issuers' keys. An invalid file is logged and ignored."""
        try:
            text = await self._file_reads.read_files([self._path], self._read_file)
            if text != self._text:
                policy = _parse(text)
                self._text = text
                self.policy = policy
                self.authenticator.set_policy(policy)
                log.info("reloaded auth file", extra={"fields": {"path": str(self._path)}})
            self._set_error("")
        except (OSError, ValueError) as error:
            self._set_error(_describe_error(error))
        # A slow issuer must delay neither the next reload of the file nor the keys of other issuers.
        refreshes = self._jwks_refreshes
        for issuer in self.policy.issuers.values():
            if issuer.jwks and issuer.jwks not in refreshes:
                refreshes[issuer.jwks] = asyncio.ensure_future(self._refresh_jwks(issuer))
        if refreshes:
            await asyncio.wait(refreshes.values(), timeout=JWKS_WAIT_S)
        for location in [location for location, refresh in refreshes.items() if refresh.done()]:
            refreshes.pop(location).result()

    async def _refresh_jwks(self, issuer: Issuer) -> None:
        if await self._jwks.poll(issuer):
            self.authenticator.invalidate_principals()

    def _set_error(self, error: str) -> None:
        if error and error != self.last_error:
            log.error(
                "failed to reload auth file; keeping the previous policy",
                extra={"fields": {"path": str(self._path), "error": error}},
            )
        self.last_error = error

    async def _load_jwks(self, location: str) -> bytes:
        """Load a JWKS from a URL, or from a path relative to the auth file."""
        if is_url(location):
            return await self._jwks_loads.run_for(location, partial(_fetch, location, self._clock))
        directory = self._path.parent
        path = directory / await self._jwks_loads.run_for(location, partial(expand_home, location, directory))
        text = await self._jwks_loads.read_files([path], partial(_read, path, MAX_JWKS_BYTES))
        return text.encode()


def _parse(text: str) -> Policy:
    """Parse the file's contents, or raise ValueError.

    An empty file is an error: editors truncate a file before they write it, which would briefly deny all access.
    """
    if not text.strip():
        raise ValueError("file is empty; to deny all access, write [anonymous] with allow = []")
    try:
        return parse(text)
    except ValueError as error:
        raise ValueError(describe_toml_error(error, text)) from None


def _read(path: Path, max_bytes: int) -> str:
    with path.open("rb") as file:
        content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise ValueError(f"{path} is larger than {max_bytes} bytes")
    return decode_text(content, path)


def _fetch(url: str, clock: Clock) -> bytes:
    headers = {"accept": "application/json", "user-agent": USER_AGENT}
    request = urllib.request.Request(url, headers=headers)  # noqa: S310  # policy.parse checks it
    try:
        with urllib.request.urlopen(request, timeout=JWKS_FETCH_TIMEOUT_S) as response:  # noqa: S310
            body = b""
            deadline_ms = clock.monotonic_ms() + JWKS_FETCH_TIMEOUT_S * 1000
            while len(body) < MAX_JWKS_BYTES and (chunk := response.read1(MAX_JWKS_BYTES - len(body))):
                body += chunk
                if clock.monotonic_ms() > deadline_ms:  # Free the thread; the socket timeout is for one read.
                    raise TimeoutError(f"{url} did not send its keys within {JWKS_FETCH_TIMEOUT_S:g} s")
            return body
    except urllib.error.HTTPError as error:
        error.close()  # It holds the connection.
        raise
    except http.client.HTTPException as error:
        raise OSError(f"invalid or incomplete HTTP response from {url}: {type(error).__name__}") from error


def _describe_error(error: Exception) -> str:
    return error.strerror or str(error) if isinstance(error, OSError) else str(error)
