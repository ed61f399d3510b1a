"""The page of the guide "Job logs" in Chromium."""

import json
import subprocess
from pathlib import Path

import pytest

from durable_streams_client import Client
from tests.e2e.chromium import Reports, serve_pages
from tests.e2e.devtools import Browser, Tab, running_browser
from tests.support import doc_blocks
from tests.support.server_process import Server, running_server

pytestmark = pytest.mark.nightly(part="browser")


async def open_page(browser: Browser, origin: str, node: Server, path: str) -> Tab:
    page = doc_blocks.read_file("docs/guides/job-logs.md", "viewer/index.html")
    tab = await browser.open_tab(f"{origin}/blank.html?job={path}")
    await tab.wait_until(f"location.origin === {json.dumps(origin)} && document.readyState === 'complete'")
    html = json.dumps(page.replace("http://127.0.0.1:4437", node.url))
    await tab.evaluate(f"document.write({html}); document.close()")
    return tab


async def wait_for_page(tab: Tab, status: str, log: str) -> None:
    await tab.wait_until(
        f"document.querySelector('output').textContent === {json.dumps(status)}"
        f" && document.querySelector('pre').textContent === {json.dumps(log)}"
    )


async def test_page_shows_log_and_status_of_latest_attempt(tmp_path: Path) -> None:
    text = "\x1b[32m<b>1%\r100%</b>\x1b[0m\r\n"
    with running_server("--in-memory") as node, serve_pages(Reports()) as origin:
        async with Client(node.url) as client, running_browser(tmp_path) as browser:
            tab = await open_page(browser, origin, node, "builds/1")
            await wait_for_page(tab, "cannot read builds/1: status 404", "")

            job = client.stream("builds/1", content_type="application/json")
            await job.create()
            tab = await open_page(browser, origin, node, "builds/1")
            await wait_for_page(tab, "pending", "")

            with pytest.raises(subprocess.CalledProcessError):
                async with job.attempt() as attempt:
                    await attempt.run_process(["sh", "-c", "echo first; exit 3"])
            await wait_for_page(tab, "interrupted: exit status 3", "first\n")

            async with job.attempt() as attempt:
                await attempt.write(text)
                await wait_for_page(tab, "running", text)
            await wait_for_page(tab, "completed", text)
