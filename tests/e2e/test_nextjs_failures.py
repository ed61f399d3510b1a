"""Browser tests of ``examples/nextjs`` with outages, refused input, double clicks and deletions."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from tests.e2e import examples
from tests.e2e.devtools import Browser, Tab, running_browser
from tests.e2e.model_calls import ALERT, click
from tests.e2e.test_ai_chat import ANSWERS, QUESTIONS, texts
from tests.e2e.test_nextjs import ANSWER, IS_IDLE, SHOWS_LOGIN, TITLES, duplicate, log_in, wait_for_texts
from tests.support import nginx
from tests.support.cluster_process import free_base_port, kill, wait_for_exit
from tests.support.fake_llm import raw_response, running_llm
from tests.support.server_process import LOOPBACK, Process, free_ports

pytestmark = pytest.mark.nightly(part="browser")

IS_RECONNECTING = "document.querySelector('#connection')?.textContent"
IS_HYDRATED = "Object.keys(document.querySelector('form') ?? {}).some((key) => key.startsWith('__react'))"
MESSAGE_BOX = "document.querySelector('[name=text]')"
SHARE_LINK = "document.querySelector('[href^=\"/share/\"]')"
UNSENT = texts(".unsent")
CAN_REGENERATE = f"{texts('button:enabled')}.includes('Regenerate')"
# The next POST gets this status, while the page's other requests succeed.
FAIL_NEXT_POST = """{{
    const original = fetch
    window.fetch = async (url, init) => {{
        if (init?.method !== 'POST') return original(url, init)
        window.fetch = original
        window.hasFailed = true
        return new Response('', {{ status: {status} }})
    }}
}}"""
# Like Traefik, this proxy responds with 404 while the backend is down.
NGINX_CONFIG = """
server {{
    listen {address};
    client_max_body_size 10k;
    error_page 502 = @missing;
    location / {{
        proxy_pass {backend};
        proxy_http_version 1.1;
        proxy_set_header Host $http_host;
    }}
    location @missing {{
        return 404 "404 page not found";
    }}
}}
"""


class Site:
    """The example behind a reverse proxy."""

    def __init__(self, process: Process, url: str) -> None:
        self.process = process
        self.url = url

    @contextlib.asynccontextmanager
    async def outage(self) -> AsyncIterator[None]:
        """Kill the backend, and restart it on exit."""
        commands = [line for line in self.process.stdout_lines if line.startswith("kill the backend")]
        pid = int(commands[-1].split()[-1])
        kill(pid)
        await asyncio.to_thread(wait_for_exit, [pid])
        yield
        self.process.write_stdin("\n")
        await asyncio.to_thread(self.process.wait_line, "open http")

    def kill_node(self) -> None:
        lines = [line for line in self.process.stdout_lines if " pid " in line]
        kill(int(lines[-1].partition(" pid ")[2].split()[0]))


@pytest.fixture
def site(nextjs_dir: Path, tmp_path: Path) -> Iterator[Site]:
    env = {"CHAT_PAUSE": "0", "OPENAI_API_KEY": "", "OPENAI_BASE_URL": ""}
    (port,) = free_ports(1)
    directory = tmp_path / "nginx"
    directory.mkdir()
    with examples.launch_example(nextjs_dir, env, f"--base-port={free_base_port(1)}") as (process, backend):
        config = nginx.complete_config(directory, NGINX_CONFIG.format(address=f"{LOOPBACK}:{port}", backend=backend))
        with nginx.running_config(directory, config, port):
            yield Site(process, f"http://{LOOPBACK}:{port}")


async def open_first_chat(browser: Browser, site: Site) -> Tab:
    """Log in, and create the chat "Hello"."""
    tab = await browser.open_tab(site.url)
    await log_in(tab, "alice", "wonderland")
    await tab.wait_until(IS_HYDRATED)
    await click(tab, "Send", text="Hello")
    await wait_for_texts(tab, ANSWERS, [ANSWER])
    await wait_for_texts(tab, TITLES, ["Hello"])
    # The sidebar also lists unsent chats. Only a chat from the backend's list has the controls.
    await tab.wait_until("document.body.innerText.includes('Share this chat')")
    return tab


async def open_share_link(browser: Browser, tab: Tab) -> Tab:
    await click(tab, "Share this chat")
    await tab.wait_until(SHARE_LINK)
    guest = await browser.open_tab(await tab.evaluate(f"{SHARE_LINK}.href"))
    await wait_for_texts(guest, ANSWERS, [ANSWER])
    return guest


async def press_mouse(tab: Tab, label: str, count: int) -> None:
    """Send a button the first or the second click of a double click."""
    button = f"[...document.querySelectorAll('button:enabled')].find((button) => button.textContent === {label!r})"
    await tab.wait_until(button)
    box = await tab.evaluate(f"{button}.getBoundingClientRect().toJSON()")
    for kind in ("mousePressed", "mouseReleased"):
        position = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
        await tab.call("Input.dispatchMouseEvent", type=kind, button="left", clickCount=count, **position)


async def test_outage_is_shown_and_marks_a_question_as_unsent(site: Site, tmp_path: Path) -> None:
    async with running_browser(tmp_path) as browser:
        tab = await open_first_chat(browser, site)
        guest = await open_share_link(browser, tab)
        async with site.outage():
            await click(tab, "Send", text="Second")
            await wait_for_texts(tab, UNSENT, ["Not sent"])
            for page in (tab, guest):
                await page.wait_until(IS_RECONNECTING)
        for page in (tab, guest):
            await page.wait_until(f"!{IS_RECONNECTING}")
            assert await page.evaluate(ALERT) == ""
        assert await tab.evaluate(UNSENT) == ["Not sent"]
        await click(tab, "Send again")
        await wait_for_texts(guest, QUESTIONS, ["Hello", "Second"])
        await wait_for_texts(tab, UNSENT, [])


@pytest.mark.parametrize("status", [429, 502])
async def test_failed_regeneration_keeps_the_answer(site: Site, tmp_path: Path, status: int) -> None:
    async with running_browser(tmp_path) as browser:
        tab = await open_first_chat(browser, site)
        await tab.evaluate(FAIL_NEXT_POST.format(status=status))
        await click(tab, "Regenerate")
        await tab.wait_until(f"window.hasFailed && {IS_IDLE}")
        assert await tab.evaluate(ANSWERS) == [ANSWER]
        assert await tab.evaluate(UNSENT) == []
        assert "Continue" not in await tab.evaluate(texts("button"))
        await click(tab, "Send", text="Second")
        await wait_for_texts(await duplicate(browser, tab), ANSWERS, [ANSWER, ANSWER])


async def test_regenerate_is_disabled_during_an_outage(site: Site, tmp_path: Path) -> None:
    async with running_browser(tmp_path) as browser:
        tab = await open_first_chat(browser, site)
        await tab.wait_until(CAN_REGENERATE)
        async with site.outage():
            await tab.wait_until(IS_RECONNECTING)
            assert not await tab.evaluate(CAN_REGENERATE)
        await tab.wait_until(CAN_REGENERATE)

        # Only the health check reports this outage at once.
        site.kill_node()
        await tab.wait_until(IS_RECONNECTING)
        assert not await tab.evaluate(CAN_REGENERATE)


@pytest.mark.parametrize("is_edit", [False, True])
async def test_unsent_message_outlasts_a_switch_of_chats(site: Site, tmp_path: Path, is_edit: bool) -> None:
    questions = ["Second"] if is_edit else ["Hello", "Second"]
    async with running_browser(tmp_path) as browser:
        tab = await open_first_chat(browser, site)
        async with site.outage():
            if is_edit:
                await click(tab, "Edit")
            await click(tab, "Send", text="Second")
            await wait_for_texts(tab, UNSENT, ["Not sent"])
            await click(tab, "New chat")
            await wait_for_texts(tab, QUESTIONS, [])
        await click(tab, "Hello")
        await tab.wait_until(f"{QUESTIONS}.length > 0")
        assert await tab.evaluate(QUESTIONS) == ["Hello", "Second"]
        await click(tab, "Send again")
        await wait_for_texts(await duplicate(browser, tab), QUESTIONS, questions)


async def test_discard_forgets_a_failed_edit(site: Site, tmp_path: Path) -> None:
    async with running_browser(tmp_path) as browser:
        tab = await open_first_chat(browser, site)
        await tab.evaluate(FAIL_NEXT_POST.format(status=429))
        await click(tab, "Edit")
        await click(tab, "Send", text="Edited")
        await wait_for_texts(tab, UNSENT, ["Not sent"])
        await tab.wait_until("document.querySelector('[role=note]')?.textContent.startsWith('This is an edit.')")
        await click(tab, "Discard")
        await tab.wait_until(f"{UNSENT}.length === 0 && {ALERT} === '' && {CAN_REGENERATE}")
        await click(tab, "Send", text="Second")
        await wait_for_texts(await duplicate(browser, tab), QUESTIONS, ["Hello", "Second"])


async def test_drafts_outlast_a_switch_of_chats(site: Site, tmp_path: Path) -> None:
    async with running_browser(tmp_path) as browser:
        tab = await open_first_chat(browser, site)
        await click(tab, "Edit")
        await click(tab, "New chat", text="Edited")
        await tab.wait_until(f"{QUESTIONS}.length === 0 && {MESSAGE_BOX}.value === ''")
        await click(tab, "Hello", text="New draft")
        await tab.wait_until(f"{MESSAGE_BOX}.value === 'Edited'")
        await click(tab, "Send")
        await wait_for_texts(tab, TITLES, ["Edited"])
        await wait_for_texts(tab, QUESTIONS, ["Edited"])
        await click(tab, "New chat")
        await tab.wait_until(f"{MESSAGE_BOX}.value === 'New draft'")
        await click(tab, "Edited")
        await tab.wait_until(f"{QUESTIONS}.length === 1 && {MESSAGE_BOX}.value === ''")


async def test_wrong_api_key_is_named_without_the_providers_text(nextjs_dir: Path, tmp_path: Path) -> None:
    body = b'{"error": {"message": "Incorrect API key provided: sk-secret"}}'
    async with running_llm() as model, running_browser(tmp_path) as browser:
        model.raw_responses = [raw_response(401, [("content-type", "application/json")], body)]
        env = {"OPENAI_API_KEY": "sk-secret", "OPENAI_BASE_URL": f"{model.url}/3/v1"}
        with examples.launch_example(nextjs_dir, env, f"--base-port={free_base_port(1)}") as (_, url):
            tab = await browser.open_tab(url)
            await log_in(tab, "alice", "wonderland")
            await tab.wait_until(IS_HYDRATED)
            await click(tab, "Send", text="Hello")
            await tab.wait_until(ALERT)
            assert await tab.evaluate(ALERT) == "The model provider has rejected the API key. Check OPENAI_API_KEY."


async def test_sidebar_lists_an_unsent_chat_until_the_logout(site: Site, tmp_path: Path) -> None:
    async with running_browser(tmp_path) as browser:
        tab = await open_first_chat(browser, site)
        async with site.outage():
            for text in ("First", "Second"):
                await click(tab, "New chat")
                await wait_for_texts(tab, QUESTIONS, [])
                await click(tab, "Send", text=text)
                await tab.wait_until(f"{QUESTIONS}.length > 0")
            unsent_path = await tab.evaluate("location.pathname")
            await click(tab, "Hello")
            await tab.wait_until("document.querySelector('[aria-current=true]')?.textContent === 'Hello'")
            assert await tab.evaluate(TITLES) == ["Second", "First", "Hello"]
        await click(tab, "First")
        await click(tab, "Send again")
        await wait_for_texts(tab, ANSWERS, [ANSWER])
        assert await tab.evaluate(QUESTIONS) == ["First"]

        await click(tab, "Log out")
        await log_in(tab, "bob", "builder")
        await click(tab, "Send", text="Hi")
        await wait_for_texts(tab, TITLES, ["Hi"])
        await tab.evaluate(f"history.pushState(null, '', {unsent_path!r})")
        await wait_for_texts(tab, QUESTIONS, [])


async def test_idle_page_shows_a_killed_node(site: Site, tmp_path: Path) -> None:
    async with running_browser(tmp_path) as browser:
        # A chat's long polls would also report the outage, although later. The login page has none.
        tab = await browser.open_tab(site.url)
        await tab.wait_until(IS_HYDRATED)
        site.kill_node()
        await tab.wait_until(IS_RECONNECTING)
        site.process.write_stdin("\n")
        await tab.wait_until(f"!{IS_RECONNECTING}")


async def test_chat_opens_during_an_outage(site: Site, tmp_path: Path) -> None:
    async with running_browser(tmp_path) as browser:
        tab = await open_first_chat(browser, site)
        async with site.outage():
            await click(tab, "New chat")
            await wait_for_texts(tab, QUESTIONS, [])
            await click(tab, "Hello")
            await tab.wait_until(f"{IS_RECONNECTING} && document.querySelector('[aria-current=true]')")
        await wait_for_texts(tab, ANSWERS, [ANSWER])
        await tab.wait_until(f"!{IS_RECONNECTING}")
        assert await tab.evaluate(ALERT) == ""


async def test_login_keeps_its_input_and_waits_through_an_outage(site: Site, tmp_path: Path) -> None:
    async with running_browser(tmp_path) as browser:
        tab = await browser.open_tab(site.url)
        await tab.wait_until(IS_HYDRATED)
        await click(tab, "Log in", user="alice", password="wrong")
        await wait_for_texts(tab, texts(".login [role=alert]"), ["The user or the password is wrong."])
        assert await tab.evaluate("document.querySelector('[name=user]').value") == "alice"
        async with site.outage():
            await click(tab, "Log in", password="wonderland")
            await tab.wait_until(IS_RECONNECTING)
        await tab.wait_until(f"{IS_IDLE} && !{IS_RECONNECTING}")
        async with site.outage():
            await click(tab, "Log out")
            await tab.wait_until(IS_RECONNECTING)
        await tab.wait_until(f"{SHOWS_LOGIN} && !{IS_RECONNECTING}")


async def test_refused_message_and_edit_return_to_the_message_box(site: Site, tmp_path: Path) -> None:
    long_text = "x" * 20_000
    async with running_browser(tmp_path) as browser:
        tab = await open_first_chat(browser, site)
        await click(tab, "Send", text="   ")
        assert await tab.evaluate(QUESTIONS) == ["Hello"]

        await click(tab, "Send", text=long_text)
        await tab.wait_until(f"{ALERT}.endsWith('Too Large') && {MESSAGE_BOX}.value === {long_text!r}")
        await click(tab, "Send", text="Shorter")
        await wait_for_texts(tab, ANSWERS, [ANSWER, ANSWER])
        assert await tab.evaluate(QUESTIONS) == ["Hello", "Shorter"]

        await click(tab, "Edit")
        await click(tab, "Send", text=long_text)
        await tab.wait_until(f"{ALERT}.endsWith('Too Large') && {MESSAGE_BOX}.value === {long_text!r}")
        await click(tab, "Send", text="Edited")
        await wait_for_texts(tab, TITLES, ["Edited"])
        await wait_for_texts(tab, QUESTIONS, ["Edited"])


async def test_double_click_does_not_revoke_the_new_link(site: Site, tmp_path: Path) -> None:
    async with running_browser(tmp_path) as browser:
        tab = await open_first_chat(browser, site)
        await press_mouse(tab, "Share this chat", 1)
        await tab.evaluate("window.clicks = 0; document.body.addEventListener('click', () => clicks++)")
        await press_mouse(tab, "Stop sharing", 2)
        assert await tab.evaluate("clicks") == 0


async def test_deletion_reaches_other_tabs_and_share_links(site: Site, tmp_path: Path) -> None:
    async with running_browser(tmp_path) as browser:
        tab = await open_first_chat(browser, site)
        guest = await open_share_link(browser, tab)
        other_tab = await duplicate(browser, tab)
        await click(tab, "Send", text="Set a timer")
        await other_tab.wait_until("document.querySelector('.tool')")
        await tab.evaluate("void (window.confirm = () => true)")
        await click(tab, "Delete")
        for page in (tab, other_tab):
            await wait_for_texts(page, texts("main section > *"), ["This chat was deleted."])
            await wait_for_texts(page, TITLES, [])
        await guest.wait_until(f"document.body.innerText.includes('no longer shared') && !{IS_RECONNECTING}")
        await click(other_tab, "Send", text="Again")
        await wait_for_texts(tab, QUESTIONS, ["Again"])
