"""A node's durable copy of the directory, with which it routes after a restart while shard 0 is down."""

import logging
from pathlib import Path
from typing import Protocol

import msgspec

from durable_streams_cluster.common.formats import encode_json
from durable_streams_cluster.common.threads import DISK_TIMEOUT_S, BlockingRunner
from durable_streams_cluster.routing.directory import Directory
from durable_streams_cluster.storage.data_dir import write_file_atomic

log = logging.getLogger(__name__)


class DirectoryCache(Protocol):
    """Storage for one version of the directory that survives restarts."""

    def load(self) -> Directory | None:
        """Return the stored version, or None if there is no usable one."""
        ...

    async def store(self, directory: Directory) -> None:
        """Replace the stored version. Raises OSError."""
        ...


class DirectoryFile:
    """The ``directory`` file of a data directory."""

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / "directory"
        self._writes = BlockingRunner(f"writing {self._path}", DISK_TIMEOUT_S)

    def load(self) -> Directory | None:
        """Return the file's content, or None if the file is missing or unreadable."""
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=Directory)
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:  # Shard 0 has the original.
            fields = {"path": str(self._path), "error": str(error)}
            log.warning("ignoring unreadable copy of the directory", extra={"fields": fields})
            return None

    async def store(self, directory: Directory) -> None:
        """Replace the file atomically and durably. Raises OSError."""
        await self._writes.run(write_file_atomic, self._path, encode_json(directory) + b"\n")
