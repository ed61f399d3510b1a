"""The kinds of storage for a scenario's buckets and its repository."""

import contextlib
import os
from collections.abc import Iterator
from enum import StrEnum
from pathlib import Path
from unittest import mock

from tests.robustness.operator_actions.s3_store import S3Store, serving

REGION = "us-east-1"


class Layout(StrEnum):
    """The storage configuration of the history buckets and the backup repository."""

    DIRECTORIES = "directories"
    VERSIONED = "versioned"
    """One S3 store with versioning."""
    LOCKED = "locked"
    """One S3 store with versioning and Object Lock."""
    SEPARATE = "separate"
    """Two S3 stores without versioning, which have the same bucket names."""


class Storage:
    """The buckets and the repository of a scenario. In every layout, their current objects are files in directories.

    Attributes:
        history_store: The store of the buckets.
        backup_store: The store of the repository, which may be the same one.
        repository_dir: The directory with the repository's files.
        repository: The repository's location, as commands take it.
    """

    def __init__(self, folder: Path, layout: Layout) -> None:
        self.layout = layout
        self.history_store = S3Store(
            folder,
            is_versioned=layout in (Layout.VERSIONED, Layout.LOCKED),
            has_object_lock=layout is Layout.LOCKED,
        )
        self.backup_store = S3Store(folder / "backup-store") if layout is Layout.SEPARATE else self.history_store
        self.repository_dir = self.backup_store.root / "repository"
        self.repository_dir.mkdir()
        self.repository = self.locate(self.repository_dir)

    def locate(self, bucket: Path) -> str:
        """Return the location of a bucket, as commands take it."""
        return str(bucket) if self.layout is Layout.DIRECTORIES else f"s3://{bucket.name}"

    def create_bucket(self, name: str) -> Path:
        """Create a bucket on both stores, and return its directory on the history store."""
        for store in (self.backup_store, self.history_store):
            (store.root / name).mkdir(exist_ok=True)
        return self.history_store.root / name

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Serve the stores, and set the AWS variables for commands and nodes."""
        with contextlib.ExitStack() as stack:
            for store in {self.history_store, self.backup_store}:
                stack.enter_context(serving(store))
            environ = {
                "AWS_ENDPOINT_URL": self.history_store.endpoint,
                "AWS_REGION": REGION,
                "AWS_ACCESS_KEY_ID": "key-id",
                "AWS_SECRET_ACCESS_KEY": "secret",
            }
            if self.layout is Layout.SEPARATE:
                environ["BACKUP_AWS_ENDPOINT_URL"] = self.backup_store.endpoint
            stack.enter_context(mock.patch.dict(os.environ, environ))
            yield

    @contextlib.contextmanager
    def using_wrong_store(self, *, keeps_override: bool) -> Iterator[None]:
        """Point ``AWS_ENDPOINT_URL`` at the backup store, with or without ``BACKUP_AWS_ENDPOINT_URL``."""
        with mock.patch.dict(os.environ, AWS_ENDPOINT_URL=self.backup_store.endpoint):
            if not keeps_override:
                del os.environ["BACKUP_AWS_ENDPOINT_URL"]
            yield
