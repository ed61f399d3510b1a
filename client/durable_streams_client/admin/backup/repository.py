"""Backup repositories: a local directory or an S3-compatible bucket. Each write is atomic."""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Protocol, Self
from urllib.parse import urlsplit

from durable_streams_client.errors import RepositoryError
from durable_streams_common.fsync import fsync_directory, full_fsync, open_atomic
from durable_streams_common.home import expand_home
from durable_streams_common.s3_advice import add_advice

CHUNK_BYTES = 1024 * 1024
MAX_READ_RETRIES = 3
"""The number of times that a failed read of one object is resumed."""
_OVERRIDABLE = (
    "AWS_ENDPOINT_URL",
    "AWS_REGION",
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_CA_BUNDLE",
    "AWS_VIRTUAL_HOSTED_STYLE_REQUEST",
    "AWS_SERVER_SIDE_ENCRYPTION",
    "AWS_SSE_KMS_KEY_ID",
)
"""The variables that the same name with the prefix ``BACKUP_`` overrides for a repository."""
_NEVER_EMPTY = ("AWS_ENDPOINT_URL", "AWS_REGION", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
"""An empty override of these would select the history's store. For the others, it turns the setting off."""
_MISTYPED_S3_URL = re.compile(r"s3(:|;|//)", re.IGNORECASE)


class Repository(Protocol):
    """The storage interface for backups.

    Object names are paths relative to the repository's root. Every method blocks and may raise
    :class:`RepositoryError`.
    """

    def list_names(self, folder: str) -> list[str]:
        """Return the sorted names of the objects in ``folder``, relative to it."""
        ...

    def open(self, name: str) -> ObjectReader:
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

    def delete_partial_writes(self, folder: str, is_selected: Callable[[str], bool]) -> bool:
        """Delete the data of unfinished ``put`` calls for the selected names in ``folder``.

        Returns:
            False if the store does not allow listing them.
        """
        ...

    def list_recoverable(self, folder: str) -> list[str]:
        """Return the sorted names of the deleted objects in ``folder`` of which the store keeps a version."""
        ...

    def destroy(self, name: str) -> None:
        """Delete an object with all its versions. After a failure, the object is still listed or recoverable."""
        ...


class ObjectReader:
    """A sequential reader of one object. After a read error, it reopens the object at the same position."""

    def __init__(
        self, open_at: Callable[[int], IO[bytes]], translate_errors: Callable[[], AbstractContextManager[None]]
    ) -> None:
        """Open the object.

        Args:
            open_at: Opens the object at a byte position.
            translate_errors: Returns a context manager that converts the backend's errors to ``RepositoryError``.
        """
        self._open_at = open_at
        self._translate_errors = translate_errors
        self._position = 0
        self._retries_left = MAX_READ_RETRIES
        with translate_errors():
            self._file = open_at(0)

    def read(self, size: int = -1) -> bytes:
        """Return up to ``size`` bytes, or all remaining bytes if it is negative. The result is empty at the end.

        Raises:
            RepositoryError: The read failed, and the retries are exhausted.
        """
        while True:
            try:
                with self._translate_errors():
                    # An S3 response body checks for truncation on read(None), but not on read(-1).
                    chunk = self._file.read(None if size < 0 else size)  # type: ignore[arg-type]
            except RepositoryError:
                self._retries_left -= 1
                if self._retries_left < 0:
                    raise
                self._file.close()
                with self._translate_errors():
                    self._file = self._open_at(self._position)
            else:
                self._position += len(chunk)
                return chunk

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()


def open_repository(location: str, environ: Mapping[str, str]) -> Repository:
    """Return the repository at a location.

    Args:
        location: A directory path, or ``s3://BUCKET[/PREFIX]``.
        environ: The environment, from which the ``AWS_*`` and ``BACKUP_AWS_*`` settings are read.

    Raises:
        RepositoryError: The location is empty or has an unsupported scheme, or the S3 client cannot be created.
    """
    if not location:
        raise RepositoryError("REPOSITORY is empty: expected a directory or s3://BUCKET/PREFIX")
    if location.startswith("s3://"):
        url = urlsplit(location)
        return S3Repository(url.netloc, url.path.strip("/"), environ)
    if "://" in location or _MISTYPED_S3_URL.match(location):
        raise RepositoryError(f"{location} is neither a directory nor s3://BUCKET/PREFIX")
    try:
        return FileRepository(Path(expand_home(location)))
    except ValueError as error:
        raise RepositoryError(f"REPOSITORY: {error}") from None


def shares_settings(location: str, bucket_url: str, environ: Mapping[str, str]) -> bool:
    """Return whether one set of AWS settings serves a repository and a cluster's bucket."""
    return location.startswith("s3://") and bucket_url.startswith("s3://") and not _read_overrides(environ)


def _read_overrides(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the ``BACKUP_AWS_*`` variables, which apply only to a repository, by their names without ``BACKUP_``.

    Raises:
        RepositoryError: A variable is unknown or empty, or the credentials are incomplete.
    """
    overrides = {
        name.removeprefix("BACKUP_"): value for name, value in environ.items() if name.startswith("BACKUP_AWS_")
    }
    for name, value in overrides.items():
        if name not in _OVERRIDABLE:
            raise RepositoryError(
                f"BACKUP_{name} is not supported. Next step: use BACKUP_ with one of {', '.join(_OVERRIDABLE)}"
            )
        if not value and name in _NEVER_EMPTY:
            raise RepositoryError(f"BACKUP_{name} is empty. Next step: give it a value, or unset it to use {name}")
    key_id = overrides.get("AWS_ACCESS_KEY_ID")
    secret_key = overrides.get("AWS_SECRET_ACCESS_KEY")
    if (key_id or secret_key or overrides.get("AWS_SESSION_TOKEN")) and not (key_id and secret_key):
        raise RepositoryError(
            "the repository's credentials are incomplete. Next step: set both BACKUP_AWS_ACCESS_KEY_ID and "
            "BACKUP_AWS_SECRET_ACCESS_KEY"
        )
    return overrides


class FileRepository:
    """A repository in a local directory. Like a node's data directory, it is accessible only to its owner."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def list_names(self, folder: str) -> list[str]:
        """Return the sorted names of the files in ``folder``, except for partial writes."""
        with _translate_os_errors(self._path / folder):
            try:
                return sorted(entry.name for entry in (self._path / folder).iterdir() if entry.suffix != ".part")
            except FileNotFoundError:
                return []

    def open(self, name: str) -> ObjectReader:
        """Open a file for reading."""

        def open_at(position: int) -> IO[bytes]:
            file = (self._path / name).open("rb")
            file.seek(position)
            return file

        return ObjectReader(open_at, lambda: _translate_os_errors(self._path / name))

    def put(self, name: str, content: IO[bytes]) -> None:
        """Write a temporary file, fsync it and rename it into place."""
        path = self._path / name
        with _translate_os_errors(path):
            if not self._path.exists():
                self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
                with open_atomic(self._path / ".gitignore") as file:
                    file.write(b"# Backups hold stream data and keys. Never commit them.\n*\n")
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with open_atomic(path, mode=0o600, keeps_access=False) as file:
                # Fsync each chunk. On a disk shared with a node, one large fsync would stall the node's appends.
                while chunk := content.read(CHUNK_BYTES):
                    file.write(chunk)
                    file.flush()
                    full_fsync(file.fileno())

    def delete(self, name: str) -> None:
        """Delete a file durably, if it exists."""
        path = self._path / name
        with suppress(FileNotFoundError), _translate_os_errors(path):
            path.unlink()
            fsync_directory(path.parent)

    def delete_partial_writes(self, folder: str, is_selected: Callable[[str], bool]) -> bool:
        """Delete the temporary files of the selected names in ``folder``."""
        with _translate_os_errors(self._path / folder):
            temporaries = [*(self._path / folder).glob("*.*.part")]
        for temporary in temporaries:
            if is_selected(temporary.name.rsplit(".", 2)[0]):
                self.delete(f"{folder}/{temporary.name}")
        return True

    def list_recoverable(self, folder: str) -> list[str]:
        """Return nothing, because a directory keeps no versions."""
        return []

    def destroy(self, name: str) -> None:
        """Delete a file."""
        self.delete(name)


@contextmanager
def _translate_os_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError:
        raise
    except OSError as error:
        raise RepositoryError(
            f"{error.filename or path}: {error.strerror}. Next step: fix the cause and run the command again"
        ) from error


class S3Repository:
    """A repository in an S3-compatible bucket. It uses the standard AWS settings, unless ``BACKUP_AWS_*`` is set."""

    def __init__(self, bucket: str, prefix: str, environ: Mapping[str, str]) -> None:
        try:
            from boto3.s3.transfer import TransferConfig  # optional dependency
            from botocore.exceptions import BotoCoreError, ClientError

            from durable_streams_common.s3 import S3Settings
        except ModuleNotFoundError:
            raise RepositoryError("s3:// needs boto3. Next step: pip install 'durable-streams-cluster[s3]'") from None
        self._errors: tuple[type[Exception], ...] = (BotoCoreError, ClientError)
        self._transfer = TransferConfig(use_threads=False)
        self._bucket = bucket
        self._prefix = f"{prefix}/" if prefix else ""
        self._overrides = _read_overrides(environ)
        self._has_created_delete_marker = False
        try:
            self._client: Any = S3Settings(bucket, environ, self._overrides).create_client()
        except (ValueError, *self._errors) as error:
            raise self._build_error(error) from error

    def list_names(self, folder: str) -> list[str]:
        """Return the sorted names of the objects under the key prefix ``folder``."""
        prefix = f"{self._prefix}{folder}/"
        with self._translate_errors():
            pages = self._client.get_paginator("list_objects_v2").paginate(Bucket=self._bucket, Prefix=prefix)
            keys = [entry["Key"] for page in pages for entry in page.get("Contents", ())]
        # Web consoles and file system gateways store an empty object that stands for the folder itself.
        return sorted(key.removeprefix(prefix) for key in keys if key != prefix)

    def open(self, name: str) -> ObjectReader:
        """Open an object for reading. Failed reads resume with a range request."""

        def open_at(position: int) -> IO[bytes]:
            range_args = {"Range": f"bytes={position}-"} if position else {}
            try:
                response = self._client.get_object(Bucket=self._bucket, Key=self._prefix + name, **range_args)
            except self._errors as error:
                # A policy that limits listings to a prefix can make the store deny the read of a missing object.
                if _get_error_details(error).get("Code") == "AccessDenied" and not self._is_listed(name):
                    raise FileNotFoundError(f"s3://{self._bucket}/{self._prefix}{name} does not exist") from error
                raise
            content: IO[bytes] = response["Body"]
            return content

        return ObjectReader(open_at, self._translate_errors)

    def put(self, name: str, content: IO[bytes]) -> None:
        """Upload an object."""
        with self._translate_errors():
            # Upload without threads: they keep hundreds of megabytes of parts alive until the next garbage collection.
            self._client.upload_fileobj(content, self._bucket, self._prefix + name, Config=self._transfer)

    def delete(self, name: str) -> None:
        """Delete an object, if it exists."""
        # Unlike Amazon S3, Google Cloud Storage reports a missing object.
        with suppress(FileNotFoundError), self._translate_errors():
            response = self._client.delete_object(Bucket=self._bucket, Key=self._prefix + name)
            if response.get("DeleteMarker"):
                self._has_created_delete_marker = True

    def delete_partial_writes(self, folder: str, is_selected: Callable[[str], bool]) -> bool:
        """Abort the multipart uploads of the selected names in ``folder``. Return False if they cannot be listed."""
        prefix = f"{self._prefix}{folder}/"
        try:
            pages = self._list_pages("list_multipart_uploads", prefix)
        except RepositoryError:
            return False
        for page in pages:
            for upload in page.get("Uploads", ()):
                if is_selected(upload["Key"].removeprefix(prefix)):
                    with self._translate_errors():
                        self._client.abort_multipart_upload(
                            Bucket=self._bucket, Key=upload["Key"], UploadId=upload["UploadId"]
                        )
        return True

    def list_recoverable(self, folder: str) -> list[str]:
        """Return the sorted names of the objects in ``folder`` that have only noncurrent versions."""
        prefix = f"{self._prefix}{folder}/"
        versions, _ = self._list_versions(prefix)
        current = {version["Key"] for version in versions if version["IsLatest"]}
        deleted = {version["Key"] for version in versions} - current
        return sorted(key.removeprefix(prefix) for key in deleted)

    def destroy(self, name: str) -> None:
        """Delete each version and delete marker of an object."""
        key = self._prefix + name
        versions, delete_markers = self._list_versions(key)
        entries = [entry for entry in (*versions, *delete_markers) if entry["Key"] == key]
        # An object that predates the bucket's versioning has the version ID "null" too.
        if all(entry.get("VersionId", "null") == "null" for entry in entries) and not self._is_versioned():
            self.delete(name)  # Without versioning, the permission to delete versions is not needed.
            return
        # Delete the latest entry last. Otherwise, a failure would make an older version current.
        for entry in sorted(entries, key=lambda entry: entry["IsLatest"]):
            try:
                with suppress(FileNotFoundError), self._translate_errors():
                    self._client.delete_object(Bucket=self._bucket, Key=key, VersionId=entry["VersionId"])
            except RepositoryError as error:
                raise _replace_advice(
                    error,
                    "allow s3:DeleteObjectVersion. With Object Lock, repeat the command after the retention period, "
                    "and choose a --keep that covers that period",
                ) from error

    def _list_versions(self, prefix: str) -> tuple[list[Any], list[Any]]:
        """Return the versions and the delete markers under a key prefix."""
        try:
            pages = self._list_pages("list_object_versions", prefix)
        except RepositoryError as error:
            if self._is_versioned():
                raise _replace_advice(error, "allow s3:ListBucketVersions, because the bucket is versioned") from error
            return [], []
        versions = [version for page in pages for version in page.get("Versions", ())]
        delete_markers = [marker for page in pages for marker in page.get("DeleteMarkers", ())]
        return versions, delete_markers

    def _is_versioned(self) -> bool:
        """Return whether a deletion creates a delete marker. Unlike GetBucketVersioning, this needs no permission."""
        if not self._has_created_delete_marker:  # A versioned bucket never becomes unversioned.
            self.delete("versioning-probe")
        return self._has_created_delete_marker

    def _list_pages(self, operation: str, prefix: str) -> list[Any]:
        with self._translate_errors():
            return [*self._client.get_paginator(operation).paginate(Bucket=self._bucket, Prefix=prefix)]

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except self._errors as error:
            if _get_error_details(error).get("Code") == "NoSuchKey":
                raise FileNotFoundError(str(error)) from error
            raise self._build_error(error) from error

    def _is_listed(self, name: str) -> bool:
        key = self._prefix + name
        page = self._client.list_objects_v2(Bucket=self._bucket, Prefix=key, MaxKeys=1)
        return any(entry["Key"] == key for entry in page.get("Contents", ()))

    def _build_error(self, error: Exception) -> RepositoryError:
        # Google Cloud Storage puts its explanation into Details. boto3 omits the reason for a failed connection.
        reason = _get_error_details(error).get("Details") or getattr(error.__context__, "__cause__", None) or ""
        cause = " ".join(f"{error} {reason}".split())
        message = add_advice(cause)
        if self._overrides:
            message = message.replace(" AWS_", " BACKUP_AWS_")
        return RepositoryError(f"s3://{self._bucket}/{self._prefix}: {message}")


def _replace_advice(error: RepositoryError, advice: str) -> RepositoryError:
    cause = str(error).partition(". Next step: ")[0]
    return RepositoryError(f"{cause}. Next step: {advice}")


def _get_error_details(error: Exception) -> Mapping[str, str]:
    """Return the fields of the store's error response, or nothing if there was no response."""
    details: Mapping[str, str] = (getattr(error, "response", None) or {}).get("Error", {})
    return details
