"""Streams share the console's origin, but their content can neither run there nor read the token."""

from typing import Any

import pytest

from tests.e2e.console.harness import Console, Deployment, expect

pytestmark = pytest.mark.nightly(part="console")

HTML = "<p>loaded</p><script>window.pwned=1</script>"
DOCUMENTS = {
    "text/html": HTML,
    "text/plain; a=b, text/html": HTML,
    "image/svg+xml": '<svg xmlns="http://www.w3.org/2000/svg"><text>loaded</text><script>window.pwned=1</script></svg>',
    "application/xhtml+xml": f'<html xmlns="http://www.w3.org/1999/xhtml">{HTML}</html>',
}
TRY_SINKS = """(url) => [
  () => (document.body.innerHTML = `<img src=x onerror="import('${url}')">`),
  () => (document.createElement("script").src = url),
  () => new Worker(url),
  () => trustedTypes.createPolicy("any", {}),
].map((attempt) => { try { attempt(); return "allowed"; } catch (error) { return error.name; } })"""


def create(deployment: Deployment, path: str, content_type: str, content: str) -> str:
    """Create a stream and return its URL."""
    response = deployment.http.put(f"/v1/stream/{path}", headers={"content-type": content_type}, content=content)
    return str(response.raise_for_status().url)


def test_document_stream_runs_nothing_and_has_no_access_to_token(
    console: Console, secured_deployment: Deployment, prefix: str
) -> None:
    page = console.open(secured_deployment)
    reader = secured_deployment.token(read=prefix)
    for number, (content_type, content) in enumerate(DOCUMENTS.items()):
        url = create(secured_deployment, f"{prefix}{number}", content_type, content)
        page.goto(f"{url}?access_token={reader}")  # The same tab, whose session storage holds the token.
        assert "loaded" in page.evaluate("document.documentElement.textContent")
        assert page.evaluate("[origin, document.querySelectorAll('script').length]") == ["null", 1]
        assert page.evaluate("() => { try { sessionStorage } catch (error) { return error.name } }") == "SecurityError"


def test_injected_reference_to_script_stream_is_blocked(
    console: Console, open_deployment: Deployment, prefix: str
) -> None:
    url = create(open_deployment, f"{prefix}script", "text/javascript", "window.pwned=1")
    tags = f'<script src="{url}"></script><script type="module" src="{url}"></script>'

    def inject(route: Any) -> None:
        response = route.fetch()
        route.fulfill(response=response, body=response.text().replace("</head>", f"{tags}</head>"))

    console.page.route("**/console/", inject)
    page = console.open(open_deployment)
    assert set(console.problems) == {f"CSP: script-src-elem {url}"}
    assert set(page.evaluate(TRY_SINKS, url)) == {"TypeError"}
    page.close()
    assert all(problem.startswith("CSP: ") for problem in console.problems)
    console.problems.clear()


def test_console_cannot_be_framed(console: Console, open_deployment: Deployment) -> None:
    page = console.page
    page.goto(f"{open_deployment.url}/openapi.json")  # Not even by a page of its own origin.
    page.set_content(f'<iframe src="{open_deployment.url}/console/"></iframe>')
    expect(page.locator("iframe")).to_be_visible()
    assert page.frames[1].url.startswith("chrome-error:")
