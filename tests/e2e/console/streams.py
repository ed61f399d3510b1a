"""Helpers for the tests of the stream list and the stream page."""

import json
import os
import subprocess
import sys
from typing import TYPE_CHECKING
from urllib.parse import quote

from tests.e2e.console.harness import Deployment

if TYPE_CHECKING:
    from playwright.sync_api import Page


def stream_url(path: str) -> str:
    return f"/v1/stream/{quote(path)}"


def stream_link(path: str) -> str:
    return f"#/streams/{quote(path)}"


def list_link(prefix: str) -> str:
    return f"#/streams?prefix={quote(prefix)}"


def create_stream(deployment: Deployment, path: str, body: str = "", metadata: object = None, **headers: str) -> None:
    """Create a stream, by default of JSON. Underscores in the names of ``headers`` stand for hyphens."""
    fields = {"Content-Type": "application/json"} | {name.replace("_", "-"): value for name, value in headers.items()}
    if metadata is not None:
        fields["Stream-Metadata"] = json.dumps(metadata)
    response = deployment.http.put(stream_url(path), content=body, headers=fields)
    assert response.status_code == 201, response.text


def copy_snippet(page: Page, language: str) -> str:
    """Select a language in the visible snippet panel, press its copy button and return the clipboard's text."""
    panel = page.locator(".snippets")
    panel.get_by_text(language, exact=True).click()
    panel.get_by_role("button", name="Copy").click()
    return page.evaluate("navigator.clipboard.readText()")


def run_snippet(page: Page, language: str, token: str | None = None) -> str:
    """Copy and run the visible snippet, and return its output."""
    code = copy_snippet(page, language)
    environment = dict(os.environ)
    if token is not None:
        assert token not in code
        environment["DURABLE_STREAMS_TOKEN"] = token
    interpreter = sys.executable if language == "Python" else "sh"
    result = subprocess.run(
        [interpreter, "-c", code], env=environment, capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 0, f"{code}\n{result.stderr}"
    return result.stdout
