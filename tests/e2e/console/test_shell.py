"""The frame of the console: entry, sign-in, navigation, themes and keyboard operation."""

import sys
from pathlib import Path

import httpx
import pytest

from durable_streams_client import tokens
from tests.e2e.console.harness import SIGNING_KEY, Console, Deployment, expect, write_auth_file
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server, running, running_server

pytestmark = pytest.mark.nightly(part="console")


class MountedServer(Server):
    """The process of ``mounted_app.py``."""

    def command(self) -> list[str]:
        return [sys.executable, str(Path(__file__).with_name("mounted_app.py")), str(self.ports["http"])]


def test_shortcuts_navigate_and_are_listed(console: Console, deployment: Deployment) -> None:
    page = console.open(deployment)
    navigation = page.get_by_role("navigation", name="Main")
    for keys, label in {"gc": "Cluster", "gu": "Subscriptions", "gs": "Streams"}.items():
        page.keyboard.type(keys)
        expect(navigation.get_by_role("link", name=label)).to_have_attribute("aria-current", "page")
    page.keyboard.press("?")
    expect(page.get_by_role("dialog", name="Keyboard shortcuts")).to_contain_text("Go to Cluster")
    console.check_accessibility()
    console.screenshot("shortcuts")
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)


def test_root_opens_console_and_loads_only_from_its_origin(console: Console, open_deployment: Deployment) -> None:
    urls: list[str] = []
    console.page.on("request", lambda request: urls.append(request.url))
    console.page.goto(open_deployment.url)
    expect(console.page.get_by_role("heading", name="Streams", exact=True)).to_be_visible()
    assert console.page.url == f"{open_deployment.url}/console/#/streams"
    assert all(url.startswith(open_deployment.url) for url in urls)


def test_theme_overrides_system_and_survives_reload(console: Console, open_deployment: Deployment) -> None:
    page = console.open(open_deployment)
    expect(page.locator("html")).to_have_css("color-scheme", "light dark")
    page.get_by_role("button", name="Theme: system").click()
    page.keyboard.press("t")
    page.reload()
    expect(page.get_by_role("button", name="Theme: dark")).to_be_visible()
    expect(page.locator("html")).to_have_css("color-scheme", "dark")


def test_unknown_address_shows_not_found(console: Console, open_deployment: Deployment) -> None:
    page = console.open(open_deployment, "#/nowhere/%")
    expect(page.get_by_role("alert")).to_contain_text("Not found")


def test_view_first_opened_during_outage_recovers(console: Console, empty_deployment: Deployment) -> None:
    page = console.open(empty_deployment)
    with empty_deployment.killed("n1"):
        page.get_by_role("link", name="Cluster").click()
        expect(page.get_by_text("The server is not reachable")).to_be_visible()
    page.get_by_role("link", name="Cluster").click()
    expect(page.get_by_role("cell", name="n1").first).to_be_visible()


def test_sign_in_keeps_deep_link_and_token_stays_out_of_urls(console: Console, secured_deployment: Deployment) -> None:
    page = console.page
    token = secured_deployment.token()
    urls = []
    page.on("request", lambda request: urls.append(request.url))
    page.goto(f"{secured_deployment.url}/console/#/cluster")
    expect(page.get_by_label("Token")).to_be_focused()
    console.screenshot("sign-in")
    for invalid in ("wrong", "nicht gültig"):
        console.sign_in(invalid)
        expect(page.get_by_role("alert")).to_contain_text("Cannot sign in")
    console.check_accessibility()
    console.sign_in(token)
    expect(page.get_by_role("heading", name="Cluster", exact=True)).to_be_visible()
    page.reload()
    page.get_by_role("button", name="Sign out").click()
    expect(page.get_by_label("Token")).to_be_visible()
    assert token not in page.evaluate("JSON.stringify([sessionStorage, localStorage, document.cookie])")
    assert not any(token in url for url in [*urls, page.url])


def test_navigation_shows_only_what_token_allows(console: Console, secured_deployment: Deployment) -> None:
    page = console.open(secured_deployment, "#/cluster", token=secured_deployment.token(read="chats/", list="chats/"))
    expect(page.get_by_role("navigation", name="Main").get_by_role("link")).to_have_text(["Streams"])
    expect(page.get_by_role("alert")).to_contain_text("Permission denied")
    console.check_accessibility()
    console.screenshot("permission-denied")
    page.get_by_role("button", name="Permissions").click()
    expect(page.get_by_role("dialog")).to_contain_text("read+list:chats/")


def test_anonymous_user_can_sign_in_and_revocation_reopens_prompt(console: Console, tmp_path: Path) -> None:
    auth_file = write_auth_file(tmp_path, '[anonymous]\nallow = ["read+list:public/"]\n')
    with running_server("--auth-file", str(auth_file), folder=tmp_path / "node") as server:
        page = console.page
        page.goto(f"{server.url}/console/")
        page.get_by_role("button", name="Sign in").click()
        console.sign_in(tokens.mint(SIGNING_KEY, allow=["admin"]))
        page.get_by_role("link", name="Cluster").click()
        auth_file.write_text(auth_file.read_text().replace(SIGNING_KEY, SIGNING_KEY.upper()))
        expect(page.get_by_text("The token is no longer accepted")).to_be_visible()
        assert page.url.endswith("#/cluster")


def test_works_through_gateway(console: Console, open_deployment: Deployment, prefix: str, tmp_path: Path) -> None:
    open_deployment.http.put(f"/v1/stream/{prefix}relayed").raise_for_status()
    targets = [f"{LOOPBACK}:{server.ports['grpc']}" for server in open_deployment.servers.values()]
    with running(GatewayServer(tmp_path, targets)) as gateway:
        console.page.goto(f"{gateway.url}/console/#/streams?prefix={prefix}")
        expect(console.page.get_by_role("link", name="relayed")).to_be_visible()
        console.page.get_by_role("link", name="Cluster").click()
        expect(console.page.get_by_role("cell", name="n3").first).to_be_visible()


def test_works_under_mount_prefix(console: Console, tmp_path: Path) -> None:
    with running(MountedServer(tmp_path)) as server:
        base_url = f"{server.url}/app/streams/"
        page = console.page
        urls = []
        httpx.put(f"{base_url}v1/stream/mounted", json="hello", trust_env=False).raise_for_status()
        page.on("request", lambda request: urls.append(request.url))
        page.goto(base_url)
        page.get_by_role("link", name="mounted").click()
        expect(page.get_by_text('"hello"').first).to_be_visible()
        page.get_by_role("link", name="Cluster").click()
        expect(page.get_by_role("cell", name="n1").first).to_be_visible()
        assert all(url.startswith(base_url) for url in urls)
