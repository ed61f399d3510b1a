"""A small S3 server with the restrictions of real stores and bucket policies. It does not verify signatures."""

import base64
import contextlib
import hashlib
import ssl
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

BUCKET = "history"
PREFIX = "streams/"
URL = f"s3://{BUCKET}/{PREFIX}"
_CHECKSUM_HEADERS = ("x-amz-checksum-", "x-amz-sdk-checksum-", "x-amz-trailer")


@dataclass
class FakeS3:
    """The state of a store that has no bulk deletion, flexible checksums or conditional writes.

    Its policy allows only requests under ``PREFIX``. It also serves as an HTTP proxy, to simulate any host name.

    Attributes:
        required_headers: The headers without which an upload is denied.
        requires_checksum: Whether uploads need a checksum, as with Object Lock. Flexible checksums then work.
        failure: The status and the content of the ``Error`` element with which every request fails.
        unrouted_requests: The number of further requests that a proxy in front of the store answers with its own 404.
        has_error_bodies: Whether an error response has an S3 error code.
        whole_range_status: The status for a range that covers the whole object.
        is_versioned: Whether versioning was enabled after the uploads. Only then may a client delete versions.
        noncurrent: The objects that a delete marker hides.
    """

    endpoint: str = ""
    region: str = "us-east-1"
    redirects_to_region: bool = False
    key_id: str = "key-id"
    is_virtual_hosted: bool = False
    denies_missing_keys: bool = False
    denies_reads: bool = False
    requires_checksum: bool = False
    required_headers: dict[str, str] = field(default_factory=dict)
    failure: tuple[int, str] | None = None
    unrouted_requests: int = 0
    has_error_bodies: bool = True
    whole_range_status: int = 206
    ignores_ranges: bool = False
    is_versioned: bool = False
    noncurrent: dict[str, bytes] = field(default_factory=dict)
    objects: dict[str, bytes] = field(default_factory=dict)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    store: FakeS3

    def log_message(self, *_: object) -> None:
        pass

    def _serve(self) -> None:
        store = self.store
        url = urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        is_virtual_hosted = self.headers["host"].startswith(f"{BUCKET}.")
        path = f"/{BUCKET}{url.path}" if is_virtual_hosted else url.path
        bucket, _, key = unquote(path)[1:].partition("/")
        key_id, _, region, *_ = self.headers["authorization"].partition("Credential=")[2].split("/")
        header_names = [name.lower() for name in self.headers]
        has_checksum = any(name.startswith(("content-md5", "x-amz-checksum-")) for name in header_names)
        unsupported = ("if-",) if store.requires_checksum else ("if-", *_CHECKSUM_HEADERS)
        if store.unrouted_requests:
            store.unrouted_requests -= 1
            self._reply(404, b"404 page not found\n")
        elif store.failure is not None:
            self._reply(store.failure[0], f"<Error>{store.failure[1]}</Error>".encode())
        elif is_virtual_hosted != store.is_virtual_hosted:
            self._fail(403, "SecondLevelDomainForbidden", "<Message>Please use virtual hosted style.</Message>")
        elif region != store.region and store.redirects_to_region:
            self._fail(301, "PermanentRedirect")
        elif region != store.region:
            self._fail(400, "AuthorizationHeaderMalformed", f"<Region>{store.region}</Region>")
        elif key_id != store.key_id:
            self._fail(403, "InvalidAccessKeyId")
        elif bucket != BUCKET:
            self._fail(404, "NoSuchBucket")
        elif "delete" in query or any(name.startswith(unsupported) for name in header_names):
            self._fail(400, "NotImplemented")
        elif self.command == "PUT" and store.requires_checksum and not has_checksum:
            self._fail(400, "MissingContentMD5")
        elif not (key or query.get("prefix", "")).startswith(PREFIX):
            self._fail(403, "AccessDenied")
        elif "versions" in query:
            self._list_versions(query["prefix"])
        elif not key:
            self._list(query["prefix"], query.get("start-after", ""))
        elif self.command in ("PUT", "POST"):
            self._upload(key, query, body)
        elif self.command == "GET":
            self._get(key)
        else:
            self._delete(key, query.get("versionId"))

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _serve  # noqa: N815

    def _list(self, prefix: str, after: str) -> None:
        keys = sorted(key for key in self.store.objects if key.startswith(prefix) and key > after)
        fields = "<Size>1</Size><LastModified>2026-01-01T00:00:00.000Z</LastModified>"
        rows = "".join(f"<Contents><Key>{key}</Key>{fields}</Contents>" for key in keys)
        self._reply(200, f"<ListBucketResult>{rows}</ListBucketResult>".encode())

    def _list_versions(self, prefix: str) -> None:
        keys = sorted(key for key in self.store.objects if key.startswith(prefix))
        fields = "<VersionId>null</VersionId><IsLatest>true</IsLatest>"
        rows = "".join(f"<Version><Key>{key}</Key>{fields}</Version>" for key in keys)
        self._reply(200, f"<ListVersionsResult>{rows}</ListVersionsResult>".encode())

    def _delete(self, key: str, version_id: str | None) -> None:
        store = self.store
        if version_id is not None and not store.is_versioned:
            self._fail(403, "AccessDenied")
        elif version_id is None and store.is_versioned:
            if key in store.objects:
                store.noncurrent[key] = store.objects.pop(key)
            self._reply(204, headers={"x-amz-delete-marker": "true"})
        elif store.objects.pop(key, None) is None:
            self._fail(404, "NoSuchKey")
        else:
            self._reply(204)

    def _upload(self, key: str, query: dict[str, str], body: bytes) -> None:
        digest = base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
        if self.headers.get("content-md5", digest) != digest:
            self._fail(400, "BadDigest")
        elif "uploadId" in query:
            if "partNumber" in query:
                self.store.objects[key] += body
            self._reply(200, b"<CompleteMultipartUploadResult/>")
        elif any(self.headers.get(name) != value for name, value in self.store.required_headers.items()):
            self._fail(403, "AccessDenied")
        else:
            self.store.objects[key] = body
            self._reply(200, b"<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>")

    def _get(self, key: str) -> None:
        content = self.store.objects.get(key)
        if self.store.denies_reads or (content is None and self.store.denies_missing_keys):
            self._fail(403, "AccessDenied")
        elif content is None:
            self._fail(404, "NoSuchKey")
        elif "range" in self.headers and not self.store.ignores_ranges:
            first, _, last = self.headers["range"].removeprefix("bytes=").partition("-")
            start = int(first)
            part = content[start : int(last) + 1 if last else None]
            status = self.store.whole_range_status if part == content else 206
            self._reply(status, part, {"content-range": f"bytes {start}-{start + len(part) - 1}/{len(content)}"})
        else:
            self._reply(200, content)

    def _fail(self, status: int, code: str, elements: str = "") -> None:
        body = (
            f'<?xml version="1.0"?><Error><Code>{code}</Code>{elements}</Error>' if self.store.has_error_bodies else ""
        )
        self._reply(status, body.encode(), {"x-amz-bucket-region": self.store.region} if status == 301 else None)

    def _reply(self, status: int, body: bytes = b"", headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        common = {"content-length": str(len(body)), "etag": '"1"', "last-modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        for name, value in {**common, "connection": "close", **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


@contextlib.contextmanager
def running_fake_s3(tls: ssl.SSLContext | None = None) -> Iterator[FakeS3]:
    """Serve a new store on a free loopback port."""
    store = FakeS3()
    with ThreadingHTTPServer(("127.0.0.1", 0), type("Handler", (_Handler,), {"store": store})) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        store.endpoint = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield store
        finally:
            server.shutdown()
            thread.join()
