"""Fixtures of the console's tests. The clusters and the browser are shared; each test has its own browser profile."""

import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.e2e.chromium import find_chromium
from tests.e2e.console.harness import TIMEOUT_S, Console, Deployment, running_deployment
from tests.support.server_process import running_server

if TYPE_CHECKING:
    from playwright.sync_api import Browser


@pytest.fixture(scope="package")
def open_deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    """Three nodes without authentication."""
    with running_deployment(tmp_path_factory.mktemp("open"), has_auth=False) as deployment:
        yield deployment


@pytest.fixture(scope="package")
def secured_deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    """Three nodes with authentication."""
    with running_deployment(tmp_path_factory.mktemp("secured"), has_auth=True) as deployment:
        yield deployment


@pytest.fixture(params=["open", "secured"])
def deployment(request: pytest.FixtureRequest) -> Deployment:
    """Three nodes, once without authentication and once with it."""
    return request.getfixturevalue(f"{request.param}_deployment")


@pytest.fixture
def empty_deployment(tmp_path: Path) -> Iterator[Deployment]:
    """A new single node without authentication."""
    with running_server(folder=tmp_path / "empty") as server:
        deployment = Deployment({"n1": server}, has_auth=False)
        with deployment.http:
            yield deployment


@pytest.fixture
def prefix() -> str:
    """A path prefix that no other test uses."""
    return f"t{secrets.token_hex(3)}/"


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    """The system's Chromium. Playwright occupies the thread's event loop, so it must not outlive this package."""
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=TIMEOUT_S * 1000)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=find_chromium()) as browser:
        yield browser


@pytest.fixture
def console(browser: Browser) -> Iterator[Console]:
    """A new tab. The test fails if the page has an uncaught error, violates its policy or runs injected script."""
    with browser.new_context(
        viewport={"width": 1360, "height": 850},
        reduced_motion="reduce",
        permissions=["clipboard-read", "clipboard-write"],
    ) as context:
        context.set_default_timeout(TIMEOUT_S * 1000)
        console = Console(context.new_page())
        yield console
    assert not console.problems, "\n".join(console.problems)
