"""An S3 server with versioning and Object Lock, whose buckets are directories.

The current version of each object is a file, so a test can inspect and damage it as in a directory bucket.
"""

import contextlib
import itertools
import threading
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

from tests.support.server_process import LOOPBACK


@dataclass
class Version:
    """One version of an object."""

    id: str
    copy: Path | None
    """The file with its content, or None for a delete marker."""
    is_locked: bool = False


class S3Store:
    """The state of a store. Each subdirectory of ``root`` is a bucket, and objects are identified by their files."""

    def __init__(self, root: Path, *, is_versioned: bool = False, has_object_lock: bool = False) -> None:
        self.root = root
        self.is_versioned = is_versioned
        self.has_object_lock = has_object_lock
        self.endpoint = ""
        self.mutex = threading.RLock()
        self.versions_dir = root / "versions"
        self.versions_dir.mkdir(parents=True)
        self._versions = defaultdict[Path, list[Version]](list)
        self._ids = map(str, itertools.count(1))

    def put(self, path: Path, content: bytes) -> None:
        """Store an object. With Object Lock, its version is locked until ``end_retention``."""
        with self.mutex:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
            if self.is_versioned:
                version_id = next(self._ids)
                copy = self.versions_dir / version_id
                copy.write_bytes(content)
                self._versions[path].append(Version(version_id, copy, self.has_object_lock))

    def delete(self, path: Path) -> Version:
        """Delete an object without naming a version. Return the delete marker, which only a versioned store keeps."""
        with self.mutex:
            path.unlink(missing_ok=True)
            marker = Version(next(self._ids), None)
            if self.is_versioned:
                self._versions[path].append(marker)
            return marker

    def delete_version(self, path: Path, version_id: str) -> bool:
        """Delete a version permanently, which can make the previous one current. Return False if it is locked."""
        with self.mutex:
            versions = self._versions[path]
            version = next((version for version in versions if version.id == version_id), None)
            if version is None:
                return True
            if version.is_locked:
                return False
            was_latest = version is versions[-1]
            versions.remove(version)
            if version.copy is not None:
                version.copy.unlink()
            if was_latest:
                path.unlink(missing_ok=True)
                if versions and versions[-1].copy is not None:
                    path.write_bytes(versions[-1].copy.read_bytes())
            return True

    def list_versions(self, bucket: Path) -> dict[Path, list[Version]]:
        """Return the versions of each object in a bucket, oldest first."""
        with self.mutex:
            if not self.is_versioned:
                return {path: [Version("null", path)] for path in list_files(bucket)}
            paths = [path for path, versions in self._versions.items() if versions and path.is_relative_to(bucket)]
            for path in paths:
                if self._versions[path][-1].copy is not None and not path.exists():
                    self.delete(path)  # The test has removed the file, which stands for a deletion by another tool.
            return {path: [*self._versions[path]] for path in sorted(paths)}

    def end_retention(self) -> None:
        """Let the retention period of every existing version end."""
        with self.mutex:
            for version in itertools.chain.from_iterable(self._versions.values()):
                version.is_locked = False


def list_files(directory: Path) -> list[Path]:
    """Return all files below a directory."""
    return sorted((path for path in directory.rglob("*") if path.is_file()), key=str)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    store: S3Store

    def log_message(self, *_: object) -> None:
        pass

    def _serve(self) -> None:
        url = urlsplit(self.path)
        length = int(self.headers.get("content-length", 0))
        body = self.rfile.read(length)
        if len(body) < length:
            return  # The client was killed.
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        name, _, key = unquote(url.path)[1:].partition("/")
        bucket = self.store.root / name
        with self.store.mutex:
            if not bucket.is_dir():
                self._fail(404, "NoSuchBucket")
            elif not key:
                self._list(bucket, query)
            elif self.command == "PUT":
                self._put(bucket / key, body)
            elif self.command == "GET":
                self._get(bucket / key)
            else:
                self._delete(bucket / key, query.get("versionId"))

    do_GET = do_PUT = do_DELETE = _serve  # noqa: N815

    def _list(self, bucket: Path, query: dict[str, str]) -> None:
        prefix = f"{bucket}/{query.get('prefix', '')}"
        rows = []
        if "versions" in query:
            for path, versions in self.store.list_versions(bucket).items():
                if str(path).startswith(prefix):
                    rows += _describe_versions(path.relative_to(bucket), versions)
        elif "uploads" not in query:
            fields = "<Size>1</Size><LastModified>2026-01-01T00:00:00.000Z</LastModified>"
            for path in list_files(bucket):
                if str(path).startswith(prefix):
                    rows.append(f"<Contents><Key>{path.relative_to(bucket)}</Key>{fields}</Contents>")
        self._reply(200, f"<ListBucketResult>{''.join(rows)}</ListBucketResult>".encode())

    def _put(self, path: Path, body: bytes) -> None:
        has_checksum = any(name.lower().startswith(("content-md5", "x-amz-checksum-")) for name in self.headers)
        if self.store.has_object_lock and not has_checksum:
            self._fail(400, "MissingContentMD5")
            return
        self.store.put(path, body)
        self._reply(200)

    def _get(self, path: Path) -> None:
        if not path.is_file():
            self._fail(404, "NoSuchKey")
            return
        content = path.read_bytes()
        if "range" not in self.headers:
            self._reply(200, content)
            return
        first, _, last = self.headers["range"].removeprefix("bytes=").partition("-")
        start = int(first)
        if part := content[start : int(last) + 1 if last else None]:
            self._reply(206, part, {"content-range": f"bytes {start}-{start + len(part) - 1}/{len(content)}"})
        else:
            self._fail(416, "InvalidRange")

    def _delete(self, path: Path, version_id: str | None) -> None:
        if version_id is None:
            self.store.delete(path)
        elif not self.store.delete_version(path, version_id):
            self._fail(403, "AccessDenied")
            return
        self._reply(204)

    def _fail(self, status: int, code: str) -> None:
        self._reply(status, f'<?xml version="1.0"?><Error><Code>{code}</Code></Error>'.encode())

    def _reply(self, status: int, body: bytes = b"", headers: dict[str, str] | None = None) -> None:
        common = {"content-length": str(len(body)), "etag": '"1"', "last-modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        with contextlib.suppress(ConnectionError):  # The client may have been killed.
            self.send_response(status)
            for name, value in {**common, "connection": "close", **(headers or {})}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)


def _describe_versions(key: Path, versions: list[Version]) -> Iterator[str]:
    for version in reversed(versions):
        tag = "DeleteMarker" if version.copy is None else "Version"
        is_latest = "true" if version is versions[-1] else "false"
        yield f"<{tag}><Key>{key}</Key><VersionId>{version.id}</VersionId><IsLatest>{is_latest}</IsLatest></{tag}>"


@contextlib.contextmanager
def serving(store: S3Store) -> Iterator[None]:
    """Serve a store on a free loopback port."""
    with ThreadingHTTPServer((LOOPBACK, 0), type("Handler", (_Handler,), {"store": store})) as server:
        store.endpoint = f"http://{LOOPBACK}:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield
        finally:
            server.shutdown()
            thread.join()
