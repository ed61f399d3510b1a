"""Loads the file named by the ``auth-file`` setting, and reloads it when it changes."""

import asyncio
import http.client
import logging
import urllib.request
from pathlib import Path

from durable_streams_cluster.auth.authenticator import Guard
from durable_streams_cluster.auth.jwks import Keys
from durable_streams_cluster.auth.policy import Policy, is_url, parse
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ConfigError

MOST_BYTES = 16 * 1024 * 1024
MOST_KEYS_BYTES = 1024 * 1024
ASK_S = 5.0
"""Timeout of a JWKS fetch."""
JWKS_WAIT_S = 1.0
"""Maximum time for which a reload waits for the JWKS refresh, which then continues in the background."""

log = logging.getLogger(__name__)


class AuthFile:
    """Keeps an ``Guard`` in sync with the auth file."""

    def __init__(self, path: str, clock: Clock) -> None:
        """Load the file.

        Raises:
            ConfigError: The file is unreadable or invalid.
        """
        self._path, self._clock = Path(path), clock
        try:
            self._text = _read(self._path, MOST_BYTES)
            self.policy = _parse(self._text)
        except (OSError, ValueError) as error:
            raise ConfigError(f"auth-file {path}: {_words(error)}") from None
        self._keys = Keys(self._load, clock)
        self.guard = Guard(self.policy, self._keys, clock)
        self._reading: asyncio.Future[None] | None = None
        """The latest JWKS refresh."""
        self.problem = ""
        """The error of the latest reload, or empty if the file's current contents are in effect."""

    async def look(self) -> None:
        """Apply changes to the file and to the issuers' keys. An invalid file is logged and ignored."""
        try:
            text = await asyncio.to_thread(_read, self._path, MOST_BYTES)
            if text != self._text:
                policy = _parse(text)
                self._text, self.policy = text, policy
                self.guard.adopt(policy)
                log.info("reloaded auth file", extra={"fields": {"path": str(self._path)}})
            self._say("")
        except (OSError, ValueError) as error:
            self._say(_words(error))
        if self._reading is None or self._reading.done():
            self._reading = asyncio.ensure_future(self._look_at_keys())
        # A slow issuer must not delay the next reload of the file.
        await asyncio.wait({self._reading}, timeout=JWKS_WAIT_S)
        if self._reading.done():
            self._reading.result()

    async def _look_at_keys(self) -> None:
        issuers = [each for each in self.policy.issuers.values() if each.jwks]
        if any([await self._keys.look(each) for each in issuers]):
            self.guard.judge_again()

    def _say(self, problem: str) -> None:
        if problem and problem != self.problem:
            log.error(
                "failed to reload auth file; keeping the previous policy",
                extra={"fields": {"path": str(self._path), "error": problem}},
            )
        self.problem = problem

    async def _load(self, where: str) -> bytes:
        """Load a JWKS from a URL, or from a path relative to the auth file."""
        if is_url(where):
            return await asyncio.to_thread(_ask, where, self._clock)
        return await asyncio.to_thread(_read, self._path.parent / where, MOST_KEYS_BYTES)


def _parse(text: bytes) -> Policy:
    """Parse the file's contents, or raise ValueError.

    An empty file is an error: editors truncate a file before they write it, which would briefly deny all access.
    """
    if not text.strip():
        raise ValueError("file is empty; to deny all access, write [anonymous] with allow = []")
    return parse(text.decode())


def _read(path: Path, most: int) -> bytes:
    with path.open("rb") as file:
        text = file.read(most + 1)
    if len(text) > most:
        raise ValueError(f"{path} is larger than {most} bytes")
    return text


def _ask(url: str, clock: Clock) -> bytes:
    request = urllib.request.Request(url, headers={"accept": "application/json"})  # noqa: S310  # policy.parse checks it
    try:
        with urllib.request.urlopen(request, timeout=ASK_S) as response:  # noqa: S310
            found, until_ms = b"", clock.steady_ms() + ASK_S * 1000
            while len(found) < MOST_KEYS_BYTES and (piece := response.read1(MOST_KEYS_BYTES - len(found))):
                found += piece
                if clock.steady_ms() > until_ms:  # The socket timeout applies only to each read.
                    raise TimeoutError(f"{url} did not send its keys within {ASK_S:g} s")
            return found
    except http.client.HTTPException as error:
        raise OSError(f"invalid or incomplete HTTP response from {url}: {type(error).__name__}") from error


def _words(error: Exception) -> str:
    return error.strerror or str(error) if isinstance(error, OSError) else str(error)
