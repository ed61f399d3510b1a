"""Direct access to the streams of a page's tenant, which bypasses the backends."""

from typing import Any

import httpx

from durable_streams_client import tokens
from tests.contract.harness import KEY, Json, Page


def request_stream(page: Page, method: str, path: str, **options: Any) -> httpx.Response:
    """Send a request that must succeed. The path is relative to the tenant's prefix."""
    return _request(page, method, f"tenants/{page.tenant}/{path}", **options)


def list_streams(page: Page, prefix: str) -> list[Json]:
    """Return the first page of a listing. The prefix is relative to the stream root."""
    return list(_request(page, "GET", "", params={"prefix": prefix}).json()["streams"])


def _request(page: Page, method: str, path: str, **options: Any) -> httpx.Response:
    scope = "tenants/"
    token = tokens.mint(KEY, create=scope, append=scope, read=scope, delete=scope, list=scope)
    options["headers"] = {"Authorization": f"Bearer {token}", **options.get("headers", {})}
    url = f"{page.backend.node.url}/v1/stream/{path}"
    return page.backend.http.request(method, url, **options).raise_for_status()
