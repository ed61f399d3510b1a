"""Copied code against a node with the files of ``durable-streams secure``."""

import re
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from durable_streams_client import tokens
from durable_streams_client.cli.main import main
from tests.e2e.console.harness import Console, expect
from tests.e2e.console.streams import run_snippet
from tests.support.server_process import running_server

if TYPE_CHECKING:
    from playwright.sync_api import Browser

pytestmark = pytest.mark.nightly(part="console")


@pytest.mark.parametrize("language", ["curl", "Python"])
def test_copied_code_runs_after_following_its_note(
    browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, language: str
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["secure", "secure"]) == 0
    token = tokens.mint(tokens.signing_key(tmp_path / "secure" / "auth.toml"), all="*", allow=["admin"])
    with (
        running_server("--in-memory", "--config", str(tmp_path / "secure" / "node.toml")) as server,
        browser.new_context(ignore_https_errors=True, permissions=["clipboard-read", "clipboard-write"]) as context,
    ):
        page = context.new_page()
        page.goto(f"https://localhost:{server.ports['http']}/console/")
        Console(page).sign_in(token)

        def follow_note() -> None:
            note = page.get_by_text("its own CA").inner_text()
            setting = re.search(r"set (\w+) to .* such as (\S+)\.$", note)
            assert setting is not None, note
            monkeypatch.setenv(*setting.groups())

        page.get_by_role("tab", name=language).click()
        follow_note()
        assert "hello" in run_snippet(page, language, token)

        page.get_by_role("link", name="hello").click()
        page.get_by_role("button", name="Copy as code").click()
        page.get_by_role("tab", name=language).click()
        for operation in ("Fork", "Close", "Follow", "Delete"):
            page.get_by_role("tab", name=operation).click()
            run_snippet(page, language, token)
        page.keyboard.press("Escape")

        page.get_by_role("link", name="Subscriptions").click()
        expect(page.get_by_text("No subscriptions yet")).to_be_visible()
        follow_note()
        monkeypatch.setenv("DURABLE_STREAMS_TOKEN", token)
        subprocess.run(["sh", "-ec", page.locator("pre").inner_text()], check=True, timeout=60)
        expect(page.get_by_role("link", name="my-workers")).to_be_visible()
