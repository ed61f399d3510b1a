"""Direct access to the streams of a page's tenant, which bypasses the backends."""

from typing import Any

import httpx

from durable_streams_client import tokens
from tests.contract.harness import KEY, Page


def request_stream(page: Page, method: str, path: str, **options: Any) -> httpx.Response:
    """Send a request that must succeed. The path is relative to the tenant's prefix."""
    scope = "tenants/"
    token = tokens.mint(KEY, create=scope, append=scope, read=scope, delete=scope, list=scope)
    options["headers"] = {"Authorization": f"Bearer {token}", **options.get("headers", {})}
    url = f"{page.backend.node.url}/v1/stream/tenants/{page.tenant}/{path}"
    return page.backend.http.request(method, url, **options).raise_for_status()
