"""Deep links, which an attacker can write and send to a user who has signed in."""

from urllib.parse import urlsplit

import pytest

from tests.e2e.console.harness import Console, Deployment, expect

pytestmark = pytest.mark.nightly(part="console")

ERRORS_BY_LINK = {
    "#/streams/../admin/status": "segment",
    "#/streams/%2E%2E%2Fadmin%2Fstatus": "segment",
    "#/streams/__ds/jwks.json": "reserved",
    "#/streams/__ds%2Fsubscriptions": "reserved",
    "#/subscriptions/.": "segment",
    "#/subscriptions/..": "segment",
}


def test_link_cannot_send_request_to_another_route(console: Console, open_deployment: Deployment) -> None:
    page = console.page
    paths = set()
    page.on("request", lambda request: paths.add(urlsplit(request.url).path))
    for link, error in ERRORS_BY_LINK.items():
        page.goto("about:blank")
        page.goto(f"{open_deployment.url}/console/{link}")
        expect(page.get_by_role("alert")).to_contain_text(error)
    assert {path for path in paths if path.startswith("/v1/")} <= {"/v1/whoami", "/v1/stream/"}
