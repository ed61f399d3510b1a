"""Browser tests of ``examples/nextjs``: as ``make nextjs`` serves it, and as two instances behind nginx."""

import asyncio
import contextlib
import os
import re
import runpy
import secrets
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.e2e import examples
from tests.e2e.devtools import TIMEOUT_S, Browser, Tab, running_browser
from tests.e2e.model_calls import ALERT, ModelCall, ask, click, running_model
from tests.e2e.test_ai_chat import ANSWERS, IS_LOADING, QUESTIONS, save_screenshot, texts
from tests.interop.failover.deployment import running_deployment
from tests.interop.failover.test_node_tutorial import kill_during_write
from tests.support import nginx, npm
from tests.support.cluster_process import free_base_port
from tests.support.server_process import LOOPBACK, READY_TIMEOUT_S, Process, free_ports, wait_until

pytestmark = pytest.mark.nightly(part="browser")

TRAFFIC_RECORDER = Path(__file__).with_name("chat_traffic.mjs").read_text()
SCRIPT = runpy.run_path(str(examples.EXAMPLES / "ai-chat" / "model.py"))
ANSWER = SCRIPT["ANSWER"].strip() + " "
TITLES = texts("nav a")
ACCOUNT = texts("aside form")
TOOL_RESULTS = texts(".tool output")
IS_GENERATING = "document.querySelector('nav [aria-busy=true]')"
IS_IDLE = "document.querySelector('main [type=submit]:enabled')"
WAIT_FOR_TOOL_INPUT = """fetch(`/api${location.pathname}/stream`).then(async (response) => {
    let events = ''
    for await (const text of response.body.pipeThrough(new TextDecoderStream())) {
        events += text
        if (events.includes('tool-input-available')) return true
    }
})"""
SHOWS_LOGIN = "document.querySelector('.login')"
# The cookie "instance" selects the instance that a page prefers. Buffering and timeouts have their defaults.
NGINX_CONFIG = """
upstream first {{ server {first} max_fails=0; server {second} backup max_fails=0; }}
upstream second {{ server {second} max_fails=0; server {first} backup max_fails=0; }}
map $cookie_instance $instance {{ default first; second second; }}
log_format instances '$request_method $uri $upstream_addr';
server {{
    listen {address};
    access_log {log} instances;
    location / {{
        proxy_pass http://$instance;
        proxy_http_version 1.1;
        proxy_set_header Host $http_host;
    }}
}}
"""


class Instance:
    """A ``next start`` process."""

    def __init__(self, nextjs_dir: Path, env: dict[str, str], log: Path, stack: contextlib.ExitStack) -> None:
        (self._port,) = free_ports(1)
        self.address = f"{LOOPBACK}:{self._port}"
        command = [*npm.commands()[0], "node_modules/.bin/next", "start", "-H", LOOPBACK, "-p", str(self._port)]
        self.process = Process(command, env, nextjs_dir, log)
        stack.callback(self.process.kill)
        self.process.wait_line(".*Ready in")

    def begin_shutdown(self) -> None:
        """Send SIGTERM, and wait until the instance refuses new connections."""

        def is_refusing() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex((LOOPBACK, self._port)) != 0

        os.kill(self.process.pid, signal.SIGTERM)
        wait_until(is_refusing, "the instance still accepts connections")


class Application:
    """Two instances behind nginx, and a cluster of three nodes that requires tokens."""

    def __init__(self, nextjs_dir: Path, folder: Path, stack: contextlib.ExitStack) -> None:
        key = secrets.token_hex(32)
        auth_file = folder / "auth.toml"
        auth_file.touch(0o600)
        auth_file.write_text(f'[signing]\nkeys = ["{key}"]\n')
        self.deployment = stack.enter_context(running_deployment(folder, auth_file=auth_file))
        (gateway,) = self.deployment.start_gateways(1, self.deployment.nodes, ["--auth-file", str(auth_file)])
        port, self.model_port = free_ports(2)
        env = npm.environment() | {
            "DURABLE_STREAMS_URL": gateway.url,
            "DURABLE_STREAMS_SIGNING_KEY": key,
            "SESSION_SECRET": secrets.token_hex(32),
            "OPENAI_BASE_URL": f"http://{LOOPBACK}:{self.model_port}",
            "OPENAI_API_KEY": "none",
        }
        self.first = Instance(nextjs_dir, env, folder / "first.log", stack)
        self.second = Instance(nextjs_dir, env, folder / "second.log", stack)
        self.url = f"http://{LOOPBACK}:{port}/"
        directory = folder / "nginx"
        directory.mkdir()
        self._log = directory / "instances.log"
        addresses = {"address": f"{LOOPBACK}:{port}", "first": self.first.address, "second": self.second.address}
        config = nginx.complete_config(directory, NGINX_CONFIG.format(log=self._log, **addresses))
        stack.enter_context(nginx.running_config(directory, config, port))

    def wait_for_request(self, pattern: str, instance: Instance) -> None:
        """Wait until nginx has logged that an instance has served a request."""
        # If nginx has tried both instances, it logs the one that has responded last.
        line = f"^{pattern} .*{instance.address}$"
        wait_until(lambda: bool(re.search(line, self._log.read_text(), re.MULTILINE)), f"nginx did not log {line}")


@pytest.fixture
def application(nextjs_dir: Path, tmp_path: Path) -> Iterator[Application]:
    with contextlib.ExitStack() as stack:
        yield Application(nextjs_dir, tmp_path, stack)


@pytest.fixture
def word_pause_s() -> float:
    """Return the scripted model's delay between two words."""
    return 0.05


@pytest.fixture
def url(nextjs_dir: Path, word_pause_s: float) -> Iterator[str]:
    """Serve the example with its own node and the scripted model, and yield its URL."""
    env = {"CHAT_PAUSE": str(word_pause_s), "OPENAI_API_KEY": "", "OPENAI_BASE_URL": ""}
    with examples.launch_example(nextjs_dir, env, f"--base-port={free_base_port(1)}") as (_, example_url):
        yield example_url


async def log_in(tab: Tab, user: str, password: str) -> None:
    await click(tab, "Log in", user=user, password=password)
    await tab.wait_until(IS_IDLE)


async def duplicate(browser: Browser, tab: Tab) -> Tab:
    return await browser.open_tab(await tab.evaluate("location.href"))


async def wait_for_texts(tab: Tab, expression: str, expected: list[str]) -> None:
    await tab.wait_until(f"JSON.stringify({expression}) === JSON.stringify({expected!r})")


async def wait_until_finished(tab: Tab, calls: list[ModelCall]) -> None:
    """Wait until a tab shows the exact answers of all calls, and no answer in flight."""
    await wait_for_texts(tab, ANSWERS, [call.text for call in calls])
    await tab.wait_until(f"{IS_IDLE} && !{IS_GENERATING}")
    assert await tab.evaluate(ALERT) == ""


async def expect_turns(tab: Tab, backend: httpx.AsyncClient, questions: list[str]) -> None:
    """Check that a tab and the stored chat ``large`` have these turns, and wait until the tab has nothing to load."""
    await wait_for_texts(tab, ANSWERS, [ANSWER] * len(questions))
    history = (await backend.get("/api/chat/large")).json()
    await tab.wait_until(f"traffic.watchedId === {history['responseId']!r}")
    stored = [message["parts"][-1]["text"] for message in history["messages"]]
    assert stored[0::2] == questions
    assert stored[1::2] == [ANSWER] * len(questions)
    assert await tab.evaluate(QUESTIONS) == questions
    assert await tab.evaluate(ALERT) == ""


@pytest.mark.parametrize("word_pause_s", [0])
async def test_large_chat_survives_early_messages_and_is_downloaded_once(url: str, tmp_path: Path) -> None:
    """Regression: a message that was sent before the history had arrived replaced the whole chat."""
    async with running_browser(tmp_path) as browser, httpx.AsyncClient(base_url=url, timeout=TIMEOUT_S) as backend:
        tab = await browser.open_tab(url)
        await log_in(tab, "alice", "wonderland")
        (cookie,) = (await tab.call("Network.getCookies"))["cookies"]
        backend.cookies.set(cookie["name"], cookie["value"])
        await tab.navigate("about:blank")
        questions = [f"Question {number}." + " More text." * 100 for number in range(200)]
        for number, text in enumerate(questions):
            message = {"id": f"question-{number}", "role": "user", "parts": [{"type": "text", "text": text}]}
            (await backend.post("/api/chat", json={"id": "large", "message": message})).raise_for_status()
        await tab.call("Page.enable")
        await tab.call("Page.addScriptToEvaluateOnNewDocument", source=TRAFFIC_RECORDER)

        # A mount effect sends a message.
        await tab.navigate(f"{url}/chat/large/ask")
        questions.append("Sent on mount")
        await wait_for_texts(tab, QUESTIONS, questions[-1:])
        await tab.evaluate("traffic.releaseHistory()")
        await expect_turns(tab, backend, questions)
        assert await tab.evaluate("traffic.fullLoads") == 1

        # The user clicks a suggestion while the history is loading.
        await tab.navigate(f"{url}/chat/large")
        await tab.wait_until(f"{IS_LOADING} && traffic.fullLoads > 0")
        questions.append("Will this answer survive a reload?")
        await click(tab, questions[-1])
        await wait_for_texts(tab, QUESTIONS, questions[-1:])
        await tab.evaluate("traffic.releaseHistory()")
        await expect_turns(tab, backend, questions)
        assert await tab.evaluate(f"!{IS_LOADING}")

        # A short turn downloads only what has changed.
        load_bytes = await tab.evaluate("traffic.bytes")
        questions.append("Hello")
        await click(tab, "Send", text=questions[-1])
        await expect_turns(tab, backend, questions)
        turn_bytes = await tab.evaluate("traffic.bytes") - load_bytes
        print(f"downloaded {load_bytes} bytes for the history and one turn, and {turn_bytes} bytes for the next turn")
        assert len(ANSWER) < turn_bytes < 50_000 < load_bytes
        assert await tab.evaluate("traffic.fullLoads") == 1


@pytest.mark.parametrize("word_pause_s", [0])
async def test_accepts_inline_file_but_refuses_link_to_file(url: str, tmp_path: Path) -> None:
    async with running_browser(tmp_path) as browser, httpx.AsyncClient(base_url=url, timeout=TIMEOUT_S) as backend:
        tab = await browser.open_tab(url)
        await log_in(tab, "alice", "wonderland")
        (cookie,) = (await tab.call("Network.getCookies"))["cookies"]
        backend.cookies.set(cookie["name"], cookie["value"])

        async def send_file(file_url: str) -> httpx.Response:
            parts = [{"type": "text", "text": "Hello"}, {"type": "file", "mediaType": "image/png", "url": file_url}]
            message = {"id": "question", "role": "user", "parts": parts}
            return await backend.post("/api/chat", json={"id": "files", "message": message})

        for link in (f"http://{LOOPBACK}/image.png", f"HTTPS://{LOOPBACK}/data:image.png"):
            response = await send_file(link)
            assert response.status_code == 400
            assert "fileOrigins" in response.text
        assert (await backend.get("/api/chat/files")).json()["messages"] == []
        assert (await send_file("data:image/png;base64,AAAA")).status_code == 200


async def test_tool_edit_sidebar_sharing_and_logout(url: str, tmp_path: Path) -> None:
    (tmp_path / "guest").mkdir()
    async with (
        running_browser(tmp_path, "--window-size=1100,760") as browser,
        running_browser(tmp_path / "guest") as guest_browser,
    ):
        tab = await browser.open_tab(url)
        await log_in(tab, "alice", "wonderland")
        await click(tab, "Send", text="Hello")
        await wait_for_texts(tab, ANSWERS, [ANSWER])
        assert await tab.evaluate(texts(".reasoning")) == [SCRIPT["REASONING"] + " "]
        await wait_for_texts(tab, TITLES, ["Hello"])
        chat_url = await tab.evaluate("location.href")

        await click(tab, "Share this chat")
        await tab.wait_until("document.querySelector('[href^=\"/share/\"]')")
        guest = await guest_browser.open_tab(await tab.evaluate("document.querySelector('[href^=\"/share/\"]').href"))
        await wait_for_texts(guest, ANSWERS, [ANSWER])

        await click(tab, "Edit")
        await click(tab, "Send", text="Set a timer")
        for reader in (tab, guest):
            await wait_for_texts(reader, TOOL_RESULTS, ["5 seconds have passed."])
            await wait_for_texts(reader, ANSWERS, [ANSWER])
            assert await reader.evaluate(QUESTIONS) == ["Set a timer"]

        await click(tab, "New chat")
        await wait_for_texts(tab, QUESTIONS, [])
        await click(tab, "Send", text="Give me a long answer")
        await tab.wait_until(IS_GENERATING)
        # If the page kept reading the long answer after leaving it, it would use up the browser's six connections.
        for _ in range(6):
            await click(tab, "Set a timer")
            await wait_for_texts(tab, TOOL_RESULTS, ["5 seconds have passed."])
            await click(tab, "Give me a long answer")
            await tab.wait_until(f"{texts('button')}.includes('Stop')")
        await click(tab, "Set a timer")
        await wait_for_texts(tab, TOOL_RESULTS, ["5 seconds have passed."])
        await wait_for_texts(tab, TITLES, ["Give me a long answer", "Set a timer"])
        await save_screenshot(tab, "nextjs")

        await click(tab, "Stop sharing")
        await guest.wait_until("document.body.innerText.includes('no longer shared')")

        other_tab = await duplicate(browser, tab)
        await wait_for_texts(other_tab, ANSWERS, [ANSWER])
        await click(tab, "Log out")
        await other_tab.wait_until(SHOWS_LOGIN)
        await log_in(tab, "bob", "builder")
        chat_route = httpx.URL(chat_url).path.replace("/chat", "/api/chat")
        assert await tab.evaluate(f"fetch('{chat_route}').then((r) => r.json()).then((chat) => chat.messages)") == []
        await click(tab, "Send", text="I am Bob")
        await wait_for_texts(tab, TITLES, ["I am Bob"])


async def test_logout_and_login_reach_other_tabs(url: str, tmp_path: Path) -> None:
    async with running_browser(tmp_path) as browser:
        tab = await browser.open_tab(url)
        await log_in(tab, "alice", "wonderland")
        # A tab that receives an answer sends no request, so no refusal can tell it of the logout.
        await click(tab, "Give me a long answer")
        await tab.wait_until(f"{ANSWERS}[0]")
        other_tab = await duplicate(browser, tab)
        await other_tab.wait_until(f"{ANSWERS}[0]")
        await click(other_tab, "Log out")
        await tab.wait_until(SHOWS_LOGIN)

        await log_in(other_tab, "bob", "builder")
        await tab.navigate(url)
        await wait_for_texts(tab, ACCOUNT, ["bob Log out"])
        # A request after the next login would be refused, and the tab would show the login form instead.
        await tab.wait_until(f"{IS_IDLE} && !{IS_LOADING}")
        await click(tab, "Give me a long answer")
        await tab.wait_until(f"{ANSWERS}[0]")
        await other_tab.navigate(f"{url}/login")
        await log_in(other_tab, "alice", "wonderland")
        await wait_for_texts(tab, ACCOUNT, ["alice Log out"])


async def test_tab_that_misses_a_login_does_not_act_as_the_next_user(url: str, tmp_path: Path) -> None:
    async with running_browser(tmp_path) as browser:
        tab = await browser.open_tab(url)
        await log_in(tab, "alice", "wonderland")
        await tab.wait_until(f"!{IS_LOADING}")
        other_tab = await browser.open_tab(f"{url}/login")
        await other_tab.wait_until(SHOWS_LOGIN)
        await other_tab.evaluate("void (BroadcastChannel.prototype.postMessage = () => {})")
        await log_in(other_tab, "bob", "builder")
        # The end of a long poll can send the tab to the login form before this click.
        await tab.evaluate("document.querySelector('footer button')?.click()")
        await tab.wait_until(f"{SHOWS_LOGIN} || {ANSWERS}.length > 0")
        assert await other_tab.evaluate("fetch('/api/chat').then((r) => r.json()).then((list) => list.chats)") == []


async def test_answers_stay_exact_on_two_instances(application: Application, tmp_path: Path) -> None:
    async with running_model(application.model_port, ".assistant .text") as model, running_browser(tmp_path) as browser:
        tab = await browser.open_tab(application.url)
        await log_in(tab, "alice", "wonderland")

        # The leader is killed while it holds an unacknowledged write.
        calls = [await ask(tab, model)]
        await kill_during_write(application.deployment, calls[-1])
        await calls[-1].continue_in(tab)
        await tab.wait_until(IS_GENERATING)
        calls[-1].finish()
        await wait_until_finished(tab, calls)

        # Stop during a tool call.
        calls.append(await ask(tab, model))
        calls[-1].call_tool("timer", seconds=120)
        await wait_for_texts(tab, TOOL_RESULTS, ["Running…"])
        # The page shows the call before its input is complete. A call that is stopped then is left out of the prompt.
        assert await tab.evaluate(WAIT_FOR_TOOL_INPUT)
        await click(tab, "Stop")
        await wait_for_texts(tab, TOOL_RESULTS, ["The tool call was interrupted."])
        await wait_until_finished(tab, calls)

        # The next prompt has a result for that call. The first instance writes the answer, and the second stops it.
        calls.append(await ask(tab, model))
        assert [message["role"] for message in calls[-1].messages[-4:]] == ["assistant", "tool", "assistant", "user"]
        assert calls[-1].messages[-2]["content"] == "(No reply.)"
        await tab.evaluate("document.cookie = 'instance=second; path=/'")
        await click(tab, "Stop")
        await calls[-1].wait_until_cancelled()
        await asyncio.to_thread(application.wait_for_request, "POST /api/chat/.*/stop", application.second)
        await wait_until_finished(tab, calls)

        # After SIGTERM, the first instance finishes its answer, although the page has moved to the second.
        await tab.evaluate("document.cookie = 'instance=first; path=/'")
        calls.append(await ask(tab, model))
        await asyncio.to_thread(application.first.begin_shutdown)
        await calls[-1].continue_in(tab)
        await tab.call("Page.reload")
        await asyncio.to_thread(application.wait_for_request, "GET /chat/.*", application.second)
        await calls[-1].continue_in(tab)
        await calls[-1].continue_in(tab)
        calls[-1].finish()
        assert await asyncio.to_thread(application.first.process.wait) == 128 + signal.SIGTERM
        await wait_until_finished(tab, calls)

        new_tab = await duplicate(browser, tab)
        await wait_until_finished(new_tab, calls)
        assert model.empty()
        assert application.first.process.stderr + application.second.process.stderr == ""


async def test_shows_an_error_after_an_instance_is_killed(application: Application, tmp_path: Path) -> None:
    async with running_model(application.model_port, ".assistant .text") as model, running_browser(tmp_path) as browser:
        tab = await browser.open_tab(application.url)
        await log_in(tab, "alice", "wonderland")
        call = await ask(tab, model)
        await tab.wait_until(IS_GENERATING)
        application.first.process.kill()
        await call.wait_until_shown(tab, error="The answer was interrupted.")
        await tab.wait_until(f"!{IS_GENERATING}")
        await click(tab, "Continue")
        continuation = await asyncio.wait_for(model.get(), READY_TIMEOUT_S)
        assert continuation.messages[-2]["content"] == call.text
        await continuation.continue_in(tab)
        continuation.finish()
        await ask(tab, model)


async def test_idle_tab_does_not_keep_instance_alive(application: Application, tmp_path: Path) -> None:
    async with running_model(application.model_port, ".assistant .text") as model, running_browser(tmp_path) as browser:
        # Unlike nginx, a browser keeps its connections open between polls.
        tab = await browser.open_tab(f"http://{application.first.address}")
        await log_in(tab, "alice", "wonderland")
        call = await ask(tab, model)
        call.finish()
        await wait_until_finished(tab, [call])
        await asyncio.to_thread(application.first.begin_shutdown)
        assert await asyncio.to_thread(application.first.process.wait) == 128 + signal.SIGTERM


def test_repeated_authenticate_can_read_cookies(url: str) -> None:
    def request(member: str, method: str, path: str = "", **options):
        headers = {"Cookie": f"member={member}"}
        return httpx.stream(method, f"{url}/api/team{path}", headers=headers, timeout=TIMEOUT_S, **options)

    question = {"id": "q", "role": "user", "parts": [{"type": "text", "text": "Hi"}]}
    with request("ann", "POST", json={"id": "c", "messages": [question]}) as own:
        with request("removed", "GET", "/c/stream") as removed:
            assert b"The connection to another member's answer has ended." in removed.read()
        # The answer finishes only after two repeated calls have found this member's cookie.
        with request("bob", "GET", "/c/stream") as kept:
            assert b'"type":"finish"' in kept.read()
        assert b'"type":"finish"' in own.read()
