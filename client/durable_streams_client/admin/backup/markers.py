"""Marker files, through which concurrent commands on one repository coordinate.

A backup relies on files that are already stored, and a prune deletes files. Each writes its own marker first and then
looks for the other's, so at least one of them sees the other in any interleaving.
"""

import contextlib
import hashlib
import io
import logging
import os
import re
import secrets
import socket
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from durable_streams_client.admin.backup.repository import Repository
from durable_streams_client.errors import RepositoryError

log = logging.getLogger(__name__)

RUNNING = "running"
BACKUP = "backup"
PRUNE = "prune"
RESTORE = "restore"
TIME_FORMAT = "%Y%m%dT%H%M%SZ"
MARKER_TTL = timedelta(hours=1)
"""The age at which a marker is considered abandoned."""
RENEWAL_INTERVAL_S = 600.0

_NAME = re.compile(r"(\d{8}T\d{6}Z)-(backup|prune|restore)(?:-([0-9a-f]{16})-(\d{1,9})-)?")


class Marker(NamedTuple):
    """A file in ``running/``."""

    name: str
    operation: str
    is_abandoned: bool


def parse_marker(name: str, now: datetime) -> Marker | None:
    """Return the marker with this file name, or None if the file is not a marker.

    A marker is abandoned if it has expired, or if its process ran on this host and no longer exists.
    """
    match = _NAME.match(name)
    if match is None:
        return None
    timestamp, operation, host, pid = match.groups()
    try:
        written_at = datetime.strptime(timestamp, TIME_FORMAT).replace(tzinfo=UTC)
    except ValueError:
        return None
    # A marker from a clock that was far ahead must expire too.
    is_expired = abs(now - written_at) >= MARKER_TTL
    has_exited = host == _identify_host() and not _process_exists(int(pid))
    return Marker(name, operation, is_expired or has_exited)


def list_markers(repository: Repository, now: datetime) -> list[Marker]:
    """List the markers in a repository, oldest first."""
    markers = (parse_marker(name, now) for name in repository.list_names(RUNNING))
    return [marker for marker in markers if marker is not None]


def find_running(markers: list[Marker], operation: str) -> Marker | None:
    """Return the newest marker of an operation that is not abandoned."""
    for marker in reversed(markers):
        if marker.operation == operation and not marker.is_abandoned:
            return marker
    return None


@contextlib.contextmanager
def hold_marker(repository: Repository, operation: str, now: datetime) -> Iterator[None]:
    """Mark an operation as running. A thread writes a new marker periodically, because an operation can take days.

    Raises:
        RepositoryError: The first marker cannot be written.
    """
    names: list[str] = []
    stopped = threading.Event()

    def write(written_at: datetime) -> None:
        owner = f"{_identify_host()}-{os.getpid()}-{secrets.token_hex(4)}"
        names.append(f"{RUNNING}/{written_at:{TIME_FORMAT}}-{operation}-{owner}")
        repository.put(names[-1], io.BytesIO(b""))

    def renew() -> None:
        while not stopped.wait(RENEWAL_INTERVAL_S):
            try:
                write(datetime.now(UTC))
            except RepositoryError as error:
                log.warning("cannot renew the marker that protects this %s from other commands: %s", operation, error)

    renewer = threading.Thread(target=renew, name="marker-renewal", daemon=True)
    renewer.start()
    try:
        write(now)
        yield
    finally:
        stopped.set()
        renewer.join()
        for name in names:
            with contextlib.suppress(RepositoryError):  # A later prune deletes the abandoned marker.
                repository.delete(name)


def _identify_host() -> str:
    """Return an ID that processes share only if they see the same process IDs."""
    identity = socket.gethostname()
    with contextlib.suppress(OSError):  # Only Linux has these files.
        identity += Path("/proc/sys/kernel/random/boot_id").read_text()
        identity += str(Path("/proc/self/ns/pid").readlink())
    return hashlib.sha256(identity.encode()).hexdigest()[:16]


def _process_exists(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass  # The process belongs to another user.
    return True
