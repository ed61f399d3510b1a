"""The cold tier's bucket and the backup repository work with the same stores, policies and settings."""

import asyncio
import io
import os
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from durable_streams_client.admin.backup.repository import open_repository
from durable_streams_client.errors import RepositoryError
from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.storage import object_store
from durable_streams_cluster.storage.bucket import BucketRefused, check_access
from durable_streams_cluster.storage.object_store import ObjectStoreBucket
from tests.support.certificates import CertificateAuthority
from tests.support.fake_s3 import PREFIX, URL, FakeS3, running_fake_s3

pytestmark = pytest.mark.slow

ERRORS = (RepositoryError, Unavailable, ConfigError)
NAME = "files/a"
CONTENT = b"content"


class BucketClient:
    def __init__(self) -> None:
        self._bucket = ObjectStoreBucket(URL)

    def put(self, name: str) -> None:
        asyncio.run(self._bucket.put(name, CONTENT))

    def get(self, name: str) -> bytes:
        return asyncio.run(self._bucket.get(name, 0, len(CONTENT)))

    def count_files(self) -> int:
        return len(asyncio.run(self._bucket.list_paths("files")))

    def delete(self, name: str) -> None:
        asyncio.run(self._bucket.delete(name))


class RepositoryClient:
    def __init__(self) -> None:
        self._repository = open_repository(URL, os.environ)

    def put(self, name: str) -> None:
        self._repository.put(name, io.BytesIO(CONTENT))

    def get(self, name: str) -> bytes:
        try:
            with self._repository.open(name) as file:
                return file.read()
        except FileNotFoundError:
            return b""

    def count_files(self) -> int:
        return len(self._repository.list_names("files"))

    def delete(self, name: str) -> None:
        self._repository.delete(name)


OpenClient = type[BucketClient] | type[RepositoryClient]


@pytest.fixture(params=[BucketClient, RepositoryClient])
def open_client(request: pytest.FixtureRequest) -> OpenClient:
    client_type: OpenClient = request.param
    return client_type


@pytest.fixture(autouse=True)
def store(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[FakeS3]:
    for name in list(os.environ):
        if name.upper().startswith("AWS_") or name.upper().endswith(("_PROXY", "_CA_BUNDLE")):
            monkeypatch.delenv(name)
    with running_fake_s3() as store:
        monkeypatch.setenv("HOME", str(tmp_path))
        monkeypatch.setenv("AWS_ENDPOINT_URL", store.endpoint)
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", store.key_id)
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        monkeypatch.setenv("AWS_MAX_ATTEMPTS", "2")
        yield store


def check_operations(client: BucketClient | RepositoryClient) -> None:
    assert client.count_files() == 0
    client.put(NAME)
    assert client.get(NAME) == CONTENT
    assert client.count_files() == 1
    client.delete(NAME)
    client.delete(NAME)
    assert client.get(NAME) == b""


def test_needs_no_bulk_deletion_checksums_or_access_outside_prefix(open_client: OpenClient) -> None:
    check_operations(open_client())


def test_sends_checksum_that_object_lock_requires(open_client: OpenClient, store: FakeS3) -> None:
    store.requires_checksum = True
    check_operations(open_client())


def test_distinguishes_missing_object_from_denied_read(open_client: OpenClient, store: FakeS3) -> None:
    client = open_client()
    store.denies_missing_keys = True
    for name in ("files/a0", "files/a10", "files/a2"):
        client.put(name)
    assert client.get("files/a1") == b""
    assert client.get("files/a3") == b""
    store.denies_reads = True
    with pytest.raises(ERRORS, match="AccessDenied"):
        client.get("files/a2")


@pytest.mark.usefixtures("store")
def test_repository_does_not_list_placeholder_of_folder() -> None:
    repository = open_repository(URL, os.environ)
    for name in ("files/", "files/a"):
        repository.put(name, io.BytesIO(b""))
    assert repository.list_names("files") == ["a"]


def test_backup_variables_apply_only_to_repository(store: FakeS3, monkeypatch: pytest.MonkeyPatch) -> None:
    with running_fake_s3() as other:
        other.key_id = "other-key-id"
        monkeypatch.setenv("BACKUP_AWS_ENDPOINT_URL", other.endpoint)
        monkeypatch.setenv("BACKUP_AWS_ACCESS_KEY_ID", other.key_id)
        monkeypatch.setenv("BACKUP_AWS_SECRET_ACCESS_KEY", "secret")
        RepositoryClient().put("files/backup")
        BucketClient().put("files/history")
    assert [*other.objects] == [f"{PREFIX}files/backup"]
    assert [*store.objects] == [f"{PREFIX}files/history"]


@pytest.mark.parametrize("variable", ["BACKUP_AWS_ENDPOINT", "BACKUP_AWS_ACCESS_KEY_ID"])
def test_rejects_unknown_or_incomplete_backup_variable(variable: str) -> None:
    with pytest.raises(RepositoryError, match=variable):
        open_repository(URL, {variable: "value"})


@pytest.mark.parametrize("name", ["ENDPOINT_URL", "REGION", "ACCESS_KEY_ID", "SECRET_ACCESS_KEY"])
def test_empty_backup_variable_does_not_select_the_history_store(name: str) -> None:
    with pytest.raises(RepositoryError, match=f"BACKUP_AWS_{name} is empty"):
        open_repository(URL, {f"BACKUP_AWS_{name}": ""})


def test_missing_bucket_is_not_a_missing_object(open_client: OpenClient, store: FakeS3) -> None:
    client = open_client()
    store.failure = 404, "<Code>NoSuchBucket</Code>"
    for operation in (client.get, client.delete):
        with pytest.raises(ERRORS, match=r"NoSuchBucket.*Next step: create the bucket"):
            operation(NAME)


def test_missing_bucket_is_a_refusal(store: FakeS3) -> None:
    store.failure = 404, "<Code>NoSuchBucket</Code>"
    with pytest.raises(BucketRefused):
        asyncio.run(check_access(ObjectStoreBucket(URL)))


@pytest.mark.parametrize("requests", [1, 100])
def test_404_of_proxy_is_an_outage(open_client: OpenClient, store: FakeS3, requests: int) -> None:
    client = open_client()
    client.put(NAME)
    for operation in (client.get, client.delete, client.put, lambda _: client.count_files()):
        store.unrouted_requests = requests
        with pytest.raises(ERRORS, match="404") as failure:
            operation(NAME)
        assert not isinstance(failure.value, BucketRefused)


def test_listing_confirms_404_without_error_code(store: FakeS3) -> None:
    store.has_error_bodies = False
    check_operations(BucketClient())


def test_accepts_200_for_range_that_covers_object(store: FakeS3) -> None:
    store.whole_range_status = 200
    check_operations(BucketClient())
    store.objects[PREFIX + NAME] = CONTENT
    assert asyncio.run(ObjectStoreBucket(URL).get(NAME, 0, 100)) == CONTENT


@pytest.mark.parametrize(("start", "end"), [(0, 1), (1, 100)])
def test_rejects_200_for_part_of_object(store: FakeS3, start: int, end: int) -> None:
    store.ignores_ranges = True
    store.objects[PREFIX + NAME] = CONTENT
    with pytest.raises(Unavailable, match="non-partial response"):
        asyncio.run(ObjectStoreBucket(URL).get(NAME, start, end))


@pytest.mark.parametrize("name", ["credentials", "config"])
def test_uses_renewed_keys(
    open_client: OpenClient, store: FakeS3, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, name: str
) -> None:
    monkeypatch.setattr(object_store, "_CREDENTIALS_LIFETIME_S", -1)
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    path = tmp_path / ".aws" / name
    path.parent.mkdir()
    template = "[default]\naws_access_key_id={}\naws_secret_access_key=secret\n"
    path.write_text(template.format(store.key_id))
    client = open_client()
    client.put(NAME)
    for incomplete in ("", "[defa", "[default]\naws_access_key_id=renewed\n"):
        path.write_text(incomplete)
        assert client.get(NAME) == CONTENT
    store.key_id = "renewed"
    path.write_text(template.format(store.key_id))
    assert client.get(NAME) == CONTENT


def test_error_explains_byte_order_mark_in_credentials_file(open_client: OpenClient, tmp_path: Path) -> None:
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws" / "credentials").write_text("[default]\n", encoding="utf-8-sig")
    with pytest.raises(ERRORS, match=r"credentials.*without a byte order mark"):
        open_client()


@pytest.mark.parametrize("is_versioned", [False, True])
def test_destroys_object_with_null_version(store: FakeS3, is_versioned: bool) -> None:
    repository = open_repository(URL, os.environ)
    repository.put(NAME, io.BytesIO(CONTENT))
    store.is_versioned = is_versioned
    repository.destroy(NAME)
    assert store.objects == {}
    assert store.noncurrent == {}


@pytest.mark.nightly(part="bucket")
@pytest.mark.parametrize("redirects", [False, True])
def test_finds_region_of_bucket(open_client: OpenClient, store: FakeS3, redirects: bool) -> None:
    store.region = "eu-central-1"
    store.redirects_to_region = redirects
    check_operations(open_client())


@pytest.mark.nightly(part="bucket")
def test_reads_profile(open_client: OpenClient, store: FakeS3, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    store.key_id = "profile-key-id"
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws" / "config").write_text(
        f"[profile p]\nendpoint_url={store.endpoint}\naws_access_key_id={store.key_id}\naws_secret_access_key=secret\n"
    )
    for name in ("AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_PROFILE", "p")
    check_operations(open_client())


@pytest.mark.nightly(part="bucket")
@pytest.mark.parametrize(
    ("host", "setting"), [("oss-eu-central-1.aliyuncs.com", "false"), ("store.test", "true")], ids=["known", "setting"]
)
def test_uses_virtual_hosted_style(
    open_client: OpenClient, store: FakeS3, monkeypatch: pytest.MonkeyPatch, host: str, setting: str
) -> None:
    store.is_virtual_hosted = True
    monkeypatch.setenv("http_proxy", store.endpoint)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://{host}")
    monkeypatch.setenv("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", setting)
    check_operations(open_client())


def test_requests_required_encryption(open_client: OpenClient, store: FakeS3, monkeypatch: pytest.MonkeyPatch) -> None:
    store.required_headers["x-amz-server-side-encryption"] = "AES256"
    with pytest.raises(ERRORS, match=r"AccessDenied.*AWS_SERVER_SIDE_ENCRYPTION"):
        open_client().put(NAME)
    monkeypatch.setenv("AWS_SERVER_SIDE_ENCRYPTION", "AES256")
    check_operations(open_client())


@pytest.mark.nightly(part="bucket")
def test_multipart_upload_requests_kms_key(store: FakeS3, monkeypatch: pytest.MonkeyPatch) -> None:
    store.required_headers["x-amz-server-side-encryption"] = "aws:kms"
    store.required_headers["x-amz-server-side-encryption-aws-kms-key-id"] = "key-1"
    monkeypatch.setenv("AWS_SSE_KMS_KEY_ID", "key-1")
    check_operations(BucketClient())
    content = bytes(9 << 20)
    open_repository(URL, os.environ).put(NAME, io.BytesIO(content))
    assert store.objects == {PREFIX + NAME: content}


@pytest.mark.parametrize("variable", ["AWS_CA_BUNDLE", "SSL_CERT_FILE"])
def test_trusts_private_ca(
    open_client: OpenClient, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, variable: str
) -> None:
    CertificateAuthority(tmp_path).files("store")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "store.crt", tmp_path / "store.key")
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    with running_fake_s3(context) as store:
        monkeypatch.setenv("AWS_ENDPOINT_URL", store.endpoint)
        with pytest.raises(ERRORS, match=r"(?i)certificate.*Next step: set AWS_CA_BUNDLE"):
            open_client().count_files()
        monkeypatch.setenv(variable, str(tmp_path / "ca.crt"))
        assert open_client().count_files() == 0


def test_error_has_explanation_of_store_but_not_request(open_client: OpenClient, store: FakeS3) -> None:
    explanation = "<Message>It&apos;s closed.</Message><Details>Billing is disabled.</Details>"
    store.failure = 403, f"<Code>AccountProblem</Code>{explanation}<CanonicalRequest>session-token</CanonicalRequest>"
    client = open_client()
    for operation in (client.put, client.get, client.delete, lambda _: client.count_files()):
        with pytest.raises(ERRORS, match=r"AccountProblem.*It's closed.*Billing is disabled\. Next step") as failure:
            operation(NAME)
        assert "session-token" not in str(failure.value)


@pytest.mark.nightly(part="bucket")
@pytest.mark.parametrize(
    ("variable", "value", "cause"),
    [
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:1", "Connection refused"),
        ("AWS_ENDPOINT_URL", "store.test", "endpoint.* store.test"),
        ("AWS_CA_BUNDLE", "/missing.pem", "cannot load CA certificates from /missing.pem"),
        ("AWS_PROFILE", "missing", r"profile \(missing\) could not be found"),
        ("AWS_ACCESS_KEY_ID", "", "Unable to locate credentials"),
    ],
)
def test_error_names_unusable_setting(
    open_client: OpenClient, monkeypatch: pytest.MonkeyPatch, variable: str, value: str, cause: str
) -> None:
    monkeypatch.setenv(variable, value)
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    with pytest.raises(ERRORS, match=f"{cause}.*Next step: "):
        open_client().count_files()
