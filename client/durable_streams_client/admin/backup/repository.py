"""Where backups are kept: a folder, or a bucket. What is written is there whole or not at all."""

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import IO, Any, Protocol, Self
from urllib.parse import urlsplit

CHUNK_BYTES = 1024 * 1024
AGAIN = 3
"""So often reading of one name is begun again where it broke off."""


class PlaceError(Exception):
    """It cannot be read or written; the text says what to do next."""


class Place(Protocol):
    """Names are paths below it. Each call blocks, and may raise PlaceError."""

    def names(self, folder: str) -> list[str]:
        """What is in a folder, sorted, without its name."""
        ...

    def open(self, name: str) -> "Content":
        """To be read, and closed. Raises FileNotFoundError."""
        ...

    def put(self, name: str, content: IO[bytes]) -> None:
        """Store all that ``content`` has, from where it stands."""
        ...

    def delete(self, name: str) -> None:
        """Do away with it, if it is there."""
        ...


class Content:
    """What is stored under a name, to be read once. What breaks off is gone on with where it was."""

    def __init__(self, begin: Callable[[int], IO[bytes]], told: Callable[[], AbstractContextManager[None]]) -> None:
        """Begin to read.

        Args:
            begin: Opens it at a position.
            told: Makes of errors of reading what ``Place`` says.
        """
        self._begin, self._told = begin, told
        self._at, self._left = 0, AGAIN
        with told():
            self._file = begin(0)

    def read(self, size: int = -1) -> bytes:
        """The next bytes; none at the end. Raises PlaceError."""
        while True:
            try:
                with self._told():
                    # Only when it is asked so for all, a bucket's file sees whether that was all.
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
    """``s3://BUCKET[/PREFIX]``, or a folder. Raises PlaceError."""
    if not given:
        raise PlaceError("PLACE is empty: name a folder, or s3://BUCKET/PREFIX")
    if given.startswith("s3://"):
        url = urlsplit(given)
        return Bucket(url.netloc, url.path.strip("/"), environ)
    if "://" in given:
        raise PlaceError(f"{given} is neither a folder nor s3://BUCKET/PREFIX")
    return Folder(Path(given))


class Folder:
    """Files on a disk that this machine has. As a node's own, they are for its user alone."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def names(self, folder: str) -> list[str]:
        """See ``Place``."""
        with _told(self._path / folder):
            try:
                return sorted(each.name for each in (self._path / folder).iterdir() if each.suffix != ".part")
            except FileNotFoundError:
                return []

    def open(self, name: str) -> Content:
        """See ``Place``."""

        def begin(at: int) -> IO[bytes]:
            file = (self._path / name).open("rb")
            file.seek(at)
            return file

        return Content(begin, lambda: _told(self._path / name))

    def put(self, name: str, content: IO[bytes]) -> None:
        """See ``Place``."""
        path = self._path / name
        draft = path.with_name(f"{path.name}.{os.getpid()}.part")
        with _told(path):
            for folder in (self._path, path.parent):
                if not folder.exists():
                    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            try:
                with open(draft, "wb", opener=_own) as file:
                    # Synced little by little: on the disk of a node, its appends would wait for one large sync.
                    while piece := content.read(CHUNK_BYTES):
                        file.write(piece)
                        file.flush()
                        os.fsync(file.fileno())
                draft.replace(path)
                _sync(path.parent)
            finally:
                draft.unlink(missing_ok=True)

    def delete(self, name: str) -> None:
        """See ``Place``."""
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
            f"{error.filename or path}: {error.strerror}. Next step: see to it, and do it again"
        ) from error


class Bucket:
    """Of an S3-compatible store. Where that is, and who asks, is as for any AWS program: AWS_ENDPOINT_URL and so on."""

    def __init__(self, bucket: str, prefix: str, environ: Mapping[str, str]) -> None:
        try:
            import boto3  # only who has a bucket needs it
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
        """See ``Place``."""
        prefix = f"{self._prefix}{folder}/"
        with self._told():
            pages = self._client.get_paginator("list_objects_v2").paginate(Bucket=self._bucket, Prefix=prefix)
            return sorted(each["Key"][len(prefix) :] for page in pages for each in page.get("Contents", ()))

    def open(self, name: str) -> Content:
        """See ``Place``."""

        def begin(at: int) -> IO[bytes]:
            behind = {"Range": f"bytes={at}-"} if at else {}
            found = self._client.get_object(Bucket=self._bucket, Key=self._prefix + name, **behind)
            content: IO[bytes] = found["Body"]
            return content

        return Content(begin, self._told)

    def put(self, name: str, content: IO[bytes]) -> None:
        """See ``Place``."""
        with self._told():
            # With threads, parts of all files are held in memory until the collector comes: hundreds of megabytes.
            self._client.upload_fileobj(content, self._bucket, self._prefix + name, Config=self._transfer)

    def delete(self, name: str) -> None:
        """See ``Place``."""
        with self._told():
            self._client.delete_object(Bucket=self._bucket, Key=self._prefix + name)

    @contextmanager
    def _told(self) -> Iterator[None]:
        try:
            yield
        except self._errors as error:
            if getattr(error, "response", {}).get("Error", {}).get("Code") == "NoSuchKey":
                raise FileNotFoundError(str(error)) from error
            step = "Next step: see AWS_ENDPOINT_URL, AWS_REGION and the credentials; they are as for any AWS program"
            raise PlaceError(f"s3://{self._bucket}/{self._prefix}: {error}. {step}") from error
