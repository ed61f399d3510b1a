"""Backup repositories: a local directory or an S3-compatible bucket. Each write is atomic."""

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import IO, Any, Protocol, Self
from urllib.parse import urlsplit

from durable_streams_client.errors import PlaceError

CHUNK_BYTES = 1024 * 1024
AGAIN = 3
"""The number of times that a failed read of one object is resumed."""


class Place(Protocol):
    """The storage interface for backups.

    Object names are paths relative to the repository's root. Every method blocks and may raise :class:`PlaceError`.
    """

    def names(self, folder: str) -> list[str]:
        """Return the sorted names of the objects in ``folder``, relative to it."""
        ...

    def open(self, name: str) -> "Content":
        """Open an object for reading. Use the result as a context manager.

        Raises:
            FileNotFoundError: The object does not exist.
        """
        ...

    def put(self, name: str, content: IO[bytes]) -> None:
        """Atomically create or replace an object with ``content``, from its current position to its end."""
        ...

    def delete(self, name: str) -> None:
        """Delete an object. A missing object is not an error."""
        ...


class Content:
    """A sequential reader of one object. After a read error, it reopens the object at the same position."""

    def __init__(self, begin: Callable[[int], IO[bytes]], told: Callable[[], AbstractContextManager[None]]) -> None:
        """Open the object.

        Args:
            begin: Opens the object at a byte position.
            told: Returns a context manager that converts the backend's errors to ``PlaceError``.
        """
        self._begin, self._told = begin, told
        self._at, self._left = 0, AGAIN
        with told():
            self._file = begin(0)

    def read(self, size: int = -1) -> bytes:
        """Return up to ``size`` bytes, or all remaining bytes if it is negative. The result is empty at the end.

        Raises:
            PlaceError: The read failed, and the retries are exhausted.
        """
        while True:
            try:
                with self._told():
                    # An S3 response body checks for truncation on read(None), but not on read(-1).
                    piece = self._file.read(None if size < 0 else size)  # type: ignore[arg-type]
            except PlaceError:
                self._left -= 1
                if self._left < 0:
                    raise
                self._file.close()
                with self._told():
                    self._file = self._begin(self._at)
            else:
                self._at += len(piece)
                return piece

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()


def place(given: str, environ: Mapping[str, str]) -> Place:
    """Return the repository at a location.

    Args:
        given: A directory path, or ``s3://BUCKET[/PREFIX]``.
        environ: The environment, from which ``AWS_REGION`` is read.

    Raises:
        PlaceError: The location is empty or has an unsupported scheme, or the S3 client cannot be created.
    """
    if not given:
        raise PlaceError("REPOSITORY is empty: expected a directory or s3://BUCKET/PREFIX")
    if given.startswith("s3://"):
        url = urlsplit(given)
        return Bucket(url.netloc, url.path.strip("/"), environ)
    if "://" in given:
        raise PlaceError(f"{given} is neither a directory nor s3://BUCKET/PREFIX")
    return Folder(Path(given))


class Folder:
    """A repository in a local directory. Like a node's data directory, it is accessible only to its owner."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def names(self, folder: str) -> list[str]:
        """Return the sorted names of the files in ``folder``, except for partial writes."""
        with _told(self._path / folder):
            try:
                return sorted(each.name for each in (self._path / folder).iterdir() if each.suffix != ".part")
            except FileNotFoundError:
                return []

    def open(self, name: str) -> Content:
        """Open a file for reading."""

        def begin(at: int) -> IO[bytes]:
            file = (self._path / name).open("rb")
            file.seek(at)
            return file

        return Content(begin, lambda: _told(self._path / name))

    def put(self, name: str, content: IO[bytes]) -> None:
        """Write a temporary file, fsync it and rename it into place."""
        path = self._path / name
        draft = path.with_name(f"{path.name}.{os.getpid()}.part")
        with _told(path):
            for folder in (self._path, path.parent):
                if not folder.exists():
                    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            try:
                with open(draft, "wb", opener=_own) as file:
                    # Fsync each chunk. On a disk shared with a node, one large fsync would stall the node's appends.
                    while piece := content.read(CHUNK_BYTES):
                        file.write(piece)
                        file.flush()
                        os.fsync(file.fileno())
                draft.replace(path)
                _sync(path.parent)
            finally:
                draft.unlink(missing_ok=True)

    def delete(self, name: str) -> None:
        """Delete a file, if it exists."""
        with _told(self._path / name):
            (self._path / name).unlink(missing_ok=True)


def _own(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _sync(folder: Path) -> None:
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


@contextmanager
def _told(path: Path) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError:
        raise
    except OSError as error:
        raise PlaceError(
            f"{error.filename or path}: {error.strerror}. Next step: fix the cause and run the command again"
        ) from error


class Bucket:
    """A repository in an S3-compatible bucket. The endpoint and credentials come from the standard AWS settings."""

    def __init__(self, bucket: str, prefix: str, environ: Mapping[str, str]) -> None:
        try:
            import boto3  # optional dependency
            from boto3.s3.transfer import TransferConfig
            from botocore.exceptions import BotoCoreError, ClientError
        except ModuleNotFoundError:
            raise PlaceError("s3:// needs boto3. Next step: pip install 'durable-streams-cluster[s3]'") from None
        self._errors: tuple[type[Exception], ...] = (BotoCoreError, ClientError)
        self._transfer = TransferConfig(use_threads=False)
        self._bucket, self._prefix = bucket, f"{prefix}/" if prefix else ""
        with self._told():
            self._client: Any = boto3.client("s3", region_name=environ.get("AWS_REGION"))

    def names(self, folder: str) -> list[str]:
        """Return the sorted names of the objects under the key prefix ``folder``."""
        prefix = f"{self._prefix}{folder}/"
        with self._told():
            pages = self._client.get_paginator("list_objects_v2").paginate(Bucket=self._bucket, Prefix=prefix)
            return sorted(each["Key"][len(prefix) :] for page in pages for each in page.get("Contents", ()))

    def open(self, name: str) -> Content:
        """Open an object for reading. Failed reads resume with a range request."""

        def begin(at: int) -> IO[bytes]:
            behind = {"Range": f"bytes={at}-"} if at else {}
            found = self._client.get_object(Bucket=self._bucket, Key=self._prefix + name, **behind)
            content: IO[bytes] = found["Body"]
            return content

        return Content(begin, self._told)

    def put(self, name: str, content: IO[bytes]) -> None:
        """Upload an object."""
        with self._told():
            # Upload without threads: they keep hundreds of megabytes of parts alive until the next garbage collection.
            self._client.upload_fileobj(content, self._bucket, self._prefix + name, Config=self._transfer)

    def delete(self, name: str) -> None:
        """Delete an object, if it exists."""
        with self._told():
            self._client.delete_object(Bucket=self._bucket, Key=self._prefix + name)

    @contextmanager
    def _told(self) -> Iterator[None]:
        try:
            yield
        except self._errors as error:
            if getattr(error, "response", {}).get("Error", {}).get("Code") == "NoSuchKey":
                raise FileNotFoundError(str(error)) from error
            step = "Next step: check AWS_ENDPOINT_URL, AWS_REGION and the AWS credentials"
            raise PlaceError(f"s3://{self._bucket}/{self._prefix}: {error}. {step}") from error
