"""The settings of an S3-compatible store, which backup repositories and the cold tier's bucket share.

boto3 resolves the endpoint, the region and the credentials, so they have the same sources as in the AWS CLI.
"""

import base64
import contextlib
import hashlib
import ssl
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

import boto3
import botocore.session
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, NoCredentialsError

from durable_streams_common.s3_credentials import reload_credentials_on_change
from durable_streams_common.text_files import read_pem
from durable_streams_common.user_agent import USER_AGENT

_AMAZON_DOMAINS = (".amazonaws.com", ".amazonaws.com.cn")
_VIRTUAL_HOSTED_DOMAINS = (".aliyuncs.com", ".myqcloud.com", ".myhuaweicloud.com", ".volces.com")
"""The stores that reject path-style requests: Alibaba OSS, Tencent COS, Huawei OBS and Volcengine TOS."""


class S3Settings:
    """The settings for access to one bucket.

    Attributes:
        region: The region for which requests are signed.
        endpoint: The URL of the store, without the bucket's name.
        is_amazon: Whether the store is Amazon S3.
        is_virtual_hosted: Whether requests must name the bucket in the host instead of the path.
        ca_bundle: The PEM file of the store's CA, or None for the system's trust store.
        encryption: The server-side encryption that uploads request, or None for the bucket's default.
        kms_key_id: The key for that encryption, or None for the default key.
    """

    def __init__(self, bucket: str, environ: Mapping[str, str], overrides: Mapping[str, str] | None = None) -> None:
        """Read the settings without sending a request. boto3 also reads the process's environment and ``~/.aws``.

        Args:
            bucket: The bucket's name.
            environ: The environment.
            overrides: ``AWS_*`` variables that take precedence over all those sources.

        Raises:
            ValueError: A setting is invalid.
        """
        self._bucket = bucket
        self._session = botocore.session.get_session()
        self._session.user_agent_extra = USER_AGENT
        reload_credentials_on_change(self._session)
        overrides = overrides or {}
        environ = {**environ, **overrides}
        if key_id := overrides.get("AWS_ACCESS_KEY_ID"):
            token = overrides.get("AWS_SESSION_TOKEN") or None
            self._session.set_credentials(key_id, overrides["AWS_SECRET_ACCESS_KEY"], token)
        if "AWS_CA_BUNDLE" in overrides:
            self._session.set_config_variable("ca_bundle", overrides["AWS_CA_BUNDLE"])
        self._endpoint_override = overrides.get("AWS_ENDPOINT_URL")
        try:
            self.region: str = environ.get("AWS_REGION") or self._session.get_config_variable("region") or "us-east-1"
            self.ca_bundle: str | None = (
                self._session.get_config_variable("ca_bundle") or environ.get("REQUESTS_CA_BUNDLE") or None
            )
            self._session.set_config_variable("region", self.region)
            resolved = self._session.create_client("s3", config=Config(signature_version=UNSIGNED)).meta
        except BotoCoreError as error:
            raise ValueError(str(error)) from None
        self.endpoint: str = resolved.endpoint_url.rstrip("/")
        if self._endpoint_override:
            self.endpoint = self._endpoint_override.rstrip("/")
        elif _has_domain(self.endpoint, _AMAZON_DOMAINS):
            # obstore reads this variable too, so backups must not ignore it.
            self.endpoint = environ.get("AWS_ENDPOINT", "").rstrip("/") or self.endpoint
        if not self.endpoint.startswith(("http://", "https://")):
            raise ValueError(f"the endpoint {self.endpoint} does not start with https:// or http://")
        self.is_amazon = _has_domain(self.endpoint, _AMAZON_DOMAINS)
        self.is_virtual_hosted = (
            environ.get("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "").lower() in ("true", "1")
            or (resolved.config.s3 or {}).get("addressing_style") == "virtual"
            or _has_domain(self.endpoint, _VIRTUAL_HOSTED_DOMAINS)
        )
        if self.is_virtual_hosted and not self.is_amazon:
            self.endpoint = self.endpoint.replace(f"://{bucket}.", "://")
        self.kms_key_id = environ.get("AWS_SSE_KMS_KEY_ID") or None
        self.encryption = environ.get("AWS_SERVER_SIDE_ENCRYPTION") or ("aws:kms" if self.kms_key_id else None)
        if self.ca_bundle is not None:
            try:
                read_pem(self.ca_bundle)  # Unlike ``ssl``, this explains a wrong encoding.
                ssl.create_default_context(cafile=self.ca_bundle)
            except OSError as error:
                raise ValueError(f"cannot load CA certificates from {self.ca_bundle}: {error.strerror}") from None

    def create_client(self) -> Any:
        """Return a boto3 client. Raises ``BotoCoreError``."""
        config = Config(
            s3={"addressing_style": "virtual" if self.is_virtual_hosted else "auto"},
            # Many stores reject boto3's default checksums and their aws-chunked encoding. All accept Content-MD5.
            request_checksum_calculation="when_required",
            response_checksum_validation="when_required",
        )
        client = boto3.Session(botocore_session=self._session).client(
            "s3",
            # boto3 follows a redirect to the bucket's region only if it chooses the endpoint itself.
            endpoint_url=None if self.is_amazon and not self._endpoint_override else self.endpoint,
            # Without a file, boto3 would use its own list of CAs instead of the system's.
            verify=self.ca_bundle or ssl.get_default_verify_paths().cafile,
            config=config,
        )
        for operation in ("PutObject", "UploadPart"):
            client.meta.events.register(f"before-call.s3.{operation}", _add_content_md5)
        for operation in ("PutObject", "CreateMultipartUpload"):
            client.meta.events.register(f"before-parameter-build.s3.{operation}", self._add_encryption)
        return client

    def load_credentials(self) -> tuple[str, str, str | None]:
        """Return the access key ID, the secret key and the session token. This blocks if it has to renew them."""
        credentials = self._session.get_credentials()
        if credentials is None:
            raise NoCredentialsError
        frozen = credentials.get_frozen_credentials()
        return frozen.access_key, frozen.secret_key, frozen.token

    def fetch_region(self) -> str | None:
        """Return the region that the store reports for the bucket, if any. This blocks, and needs no permission."""
        regions = list[str | None]()

        def record_region(response_dict: dict[str, Any] | None, **_: object) -> None:
            if response_dict is not None:
                regions.append(response_dict["headers"].get("x-amz-bucket-region"))

        client = self.create_client()
        client.meta.events.register("response-received.s3.HeadBucket", record_region)  # This includes redirects.
        with contextlib.suppress(ClientError):
            client.head_bucket(Bucket=self._bucket)
        return next(filter(None, regions), None)

    def _add_encryption(self, params: dict[str, Any], **_: object) -> None:
        if self.encryption is not None:
            params["ServerSideEncryption"] = self.encryption
        if self.kms_key_id is not None:
            params["SSEKMSKeyId"] = self.kms_key_id


def _has_domain(url: str, domains: tuple[str, ...]) -> bool:
    return (urlsplit(url).hostname or "").endswith(domains)


def _add_content_md5(params: dict[str, Any], **_: object) -> None:
    """Let the store verify an upload. A bucket with Object Lock rejects uploads that have no checksum."""
    body = params["body"]
    position = body.tell()
    digest = hashlib.md5(usedforsecurity=False)
    while chunk := body.read(1024 * 1024):
        digest.update(chunk)
    body.seek(position)
    params["headers"]["Content-MD5"] = base64.b64encode(digest.digest()).decode()
