"""Browser tests of ``examples/ai-chat`` with authentication, three nodes, two shards and Next.js."""

import asyncio
import contextlib
import json
import os
import re
import runpy
import subprocess
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote

import httpx
import pytest

from durable_streams_client import Client, tokens
from tests.e2e import examples
from tests.e2e.devtools import TIMEOUT_S, Browser, Tab, running_browser
from tests.support import npm
from tests.support.cluster_process import free_base_port, kill, wait_for_exit
from tests.support.fake_llm import running_llm
from tests.support.server_process import LOOPBACK, Process, free_ports, wait_until

pytestmark = pytest.mark.nightly(part="browser")

NEXTJS = Path(__file__).with_name("nextjs")
ANSWER = runpy.run_path(str(examples.EXAMPLES / "ai-chat" / "model.py"))["ANSWER"]
PASSWORDS = {"alice": "wonderland", "bob": "builder"}
QUESTION = "Will this answer survive a reload?"
LONG_QUESTION = "Give me a long answer"
"""The answer to this question takes minutes, so it is still in flight when a test interrupts it."""
SCREENSHOTS = Path(os.environ["SCREENSHOTS"]) if "SCREENSHOTS" in os.environ else None
"""Optional directory in which to save screenshots, for inspection or for the example's README."""


def texts(selector: str) -> str:
    """Return a JavaScript expression for the texts of the matching elements."""
    return f"[...document.querySelectorAll('{selector}')].map((element) => element.textContent)"


QUESTIONS = texts(".user .text")
ANSWERS = texts(".assistant .text")
ERRORS = texts("[role=alert]")
BANNER = texts("#connection")
TITLES = texts("nav .title")
RUN_STATUSES = texts(".run b")
ANSWER_LENGTH = f"({ANSWERS}.at(-1) ?? '').length"
RUN_LENGTH = f"Number({texts('.run data')}[0] ?? 0)"
IS_IDLE = f"{texts('footer form button')}[0] === 'Send'"
IS_LOADING = "document.querySelector('main [role=status]')"
SHOWS_LOGIN = "document.querySelector('.login')"


@dataclass
class Example:
    """A running ``python examples ai-chat``, and the URL of the Next.js server in front of it."""

    process: Process
    url: str

    async def kill(self, victim: str) -> None:
        """Run the newest printed command that kills the ``leader`` or the ``backend``."""
        pid = int(re.findall(rf"the {victim}.*kill -9 (\d+)", "\n".join(self.process.stdout_lines))[-1])
        kill(pid)
        await asyncio.to_thread(wait_for_exit, [pid])

    async def restart_backend(self) -> None:
        self.process.write_stdin("\n")
        await asyncio.to_thread(self.process.wait_line, "open http")


@pytest.fixture(scope="module")
def example_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the example and return its directory."""
    return examples.build_example("ai-chat", tmp_path_factory.mktemp("examples"))


@pytest.fixture(scope="module")
def nextjs() -> Iterator[tuple[str, int]]:
    """Serve a production build of Next.js. Yield its URL, and the port to which it rewrites every request."""
    port, backend_port = free_ports(2)
    env = npm.environment() | {"BACKEND_URL": f"http://{LOOPBACK}:{backend_port}"}
    with npm.workspace(NEXTJS / "next.config.mjs", project=NEXTJS) as directory:
        (directory / "pages").mkdir()
        command = [*npm.commands()[0], str(directory.parent / "node_modules" / ".bin" / "next")]
        subprocess.run([*command, "build", "--webpack"], cwd=directory, env=env, timeout=300, check=True)
        server = Process([*command, "start", "-H", LOOPBACK, "-p", str(port)], env, directory, directory / "next.log")
        try:
            server.wait_line(".*Ready in")
            yield f"http://{LOOPBACK}:{port}", backend_port
        finally:
            server.terminate()


@pytest.fixture
def token_ttl_s() -> int:
    """Return a lifetime that outlasts a test, so that an expiry cannot pass for a revocation."""
    return 3600


@pytest.fixture
def example(example_dir: Path, nextjs: tuple[str, int], token_ttl_s: int) -> Iterator[Example]:
    """Start the example with its own cluster."""
    url, backend_port = nextjs
    base_port = free_base_port(3, shards=2)
    env = {"PORT": str(backend_port), "CHAT_PAUSE": "0.05", "CHAT_TOKEN_TTL": str(token_ttl_s)}
    env["CHAT_RETRY_DELAY"] = "1"
    env |= {"OPENAI_API_KEY": "", "OPENAI_BASE_URL": ""}  # Never call the model of the developer who runs the test.
    with examples.launch_example(example_dir, env, "--nodes=3", "--shards=2", f"--base-port={base_port}") as run:
        yield Example(run[0], url)


@contextlib.asynccontextmanager
async def logged_in(url: str, user: str, directory: Path) -> AsyncIterator[tuple[Browser, Tab]]:
    """Start a browser with its own cookies, and log in."""
    (directory / user).mkdir()
    async with running_browser(directory / user, "--window-size=1280,820") as browser:
        tab = await browser.open_tab()
        await tab.navigate(url)
        await log_in(tab, user)
        yield browser, tab


async def log_in(tab: Tab, user: str) -> None:
    await tab.wait_until(SHOWS_LOGIN)
    await save_screenshot(tab, "login")
    await submit(tab, ".login", user=user, password=PASSWORDS[user])
    await tab.wait_until(IS_IDLE)


async def click(tab: Tab, selector: str) -> None:
    await tab.evaluate(f"document.querySelector('{selector}').click()")


async def submit(tab: Tab, form: str, **fields: str) -> None:
    for name, text in fields.items():
        await tab.evaluate(f"document.querySelector('{form} [name={name}]').focus()")
        await tab.call("Input.insertText", text=text)
    await click(tab, f"{form} button")


async def send_message(tab: Tab, text: str) -> None:
    await tab.wait_until(IS_IDLE)
    await submit(tab, "footer form", text=text)


async def duplicate(browser: Browser, tab: Tab) -> Tab:
    """Open the page of ``tab`` in a new tab."""
    other = await browser.open_tab()
    await load(other, await tab.evaluate("location.href"))
    return other


async def load(tab: Tab, url: str | None = None) -> None:
    """Load a chat page. By default, reload the current one."""
    await tab.evaluate("window.isStale = true")
    await tab.navigate(url or await tab.evaluate("location.href"))
    await tab.wait_until("!window.isStale && document.querySelector('footer')")
    await tab.wait_until(f"!{IS_LOADING}")


async def expect(tab: Tab, expression: str, value: object) -> None:
    await tab.wait_until(f"JSON.stringify({expression}) === JSON.stringify({json.dumps(value)})")


async def expect_growth(tab: Tab, length: str) -> None:
    """Wait for ten separate increases of a length. A proxy that buffers would deliver the text in a few blocks."""
    for _ in range(10):
        await tab.wait_until(f"{length} > {await tab.evaluate(length)}")


async def expect_answer(tab: Tab, questions: list[str]) -> None:
    """Wait until the tab shows these questions, a complete answer to the last one, and no error."""
    await expect(tab, f"[{QUESTIONS}, {ANSWERS}.at(-1), {ERRORS}, {IS_IDLE}]", [questions, ANSWER.strip(), [], True])


async def expect_continuation(tab: Tab) -> None:
    """Wait until a second response extends the long answer, and check that it repeats and omits no word."""
    await expect(tab, f"[{ANSWERS}.length, {ERRORS}]", [2, []])
    await expect_growth(tab, ANSWER_LENGTH)
    words = " ".join(await tab.evaluate(ANSWERS)).split()
    assert words == (ANSWER * 50).split()[: len(words)]


async def fetch_json(tab: Tab, url: str) -> Any:
    return await tab.evaluate(f"fetch('{url}').then((response) => response.json())")


async def fetch_status(tab: Tab, url: str, **options: Any) -> int:
    return int(await tab.evaluate(f"fetch('{url}', {json.dumps(options)}).then((response) => response.status)"))


async def get_chat_id(tab: Tab) -> str:
    return str(await tab.evaluate("new URLSearchParams(location.search).get('chat')"))


async def get_read_url(tab: Tab) -> str:
    """Return the URL of the tab's chat on the first node, with a new token."""
    session = await fetch_json(tab, "/api/session")
    origin = session["url"].split(",")[0]
    return f"{origin}/v1/stream/{session['prefix']}{await get_chat_id(tab)}?access_token={session['token']}"


async def save_screenshot(tab: Tab, name: str) -> None:
    if SCREENSHOTS is not None:
        await asyncio.to_thread((SCREENSHOTS / f"{name}.png").write_bytes, await tab.screenshot())


async def test_answer_survives_reload_and_leader_failure_until_stopped(example: Example, tmp_path: Path) -> None:
    async with logged_in(example.url, "alice", tmp_path) as (browser, first):
        await save_screenshot(first, "welcome")
        await send_message(first, LONG_QUESTION)
        await expect_growth(first, ANSWER_LENGTH)
        await load(first)
        await expect_growth(first, ANSWER_LENGTH)
        await example.kill("leader")
        second = await duplicate(browser, first)
        await expect_growth(second, ANSWER_LENGTH)

        await click(second, "footer form button")
        for tab in (first, second):
            await expect(tab, f"[{IS_IDLE}, {RUN_STATUSES}, {ERRORS}]", [True, ["stopped"], []])
        (answer,) = await first.evaluate(ANSWERS)
        assert (ANSWER * 50).startswith(answer)
        # The tab that stops an answer disconnects at once, and then loads the words that it has missed.
        await expect(second, ANSWERS, [answer])
        await load(first)
        await expect(first, f"[{ANSWERS}, {TITLES}]", [[answer], [LONG_QUESTION]])


async def test_tabs_show_and_keep_each_others_turns(example: Example, tmp_path: Path) -> None:
    questions = ["From the first tab", "From the second tab"]
    async with logged_in(example.url, "alice", tmp_path) as (browser, first):
        second = await duplicate(browser, first)
        await send_message(first, questions[0])
        await expect_answer(second, questions[:1])
        await send_message(second, questions[1])
        await expect_answer(first, questions)
        await load(first)
        await expect_answer(first, questions)


async def test_five_tabs_follow_and_stop_one_answer(example: Example, tmp_path: Path) -> None:
    """Over HTTP/1.1, the tabs share six connections to the backend."""
    async with logged_in(example.url, "alice", tmp_path) as (browser, first):
        tabs = [first] + [await duplicate(browser, first) for _ in range(4)]
        await send_message(first, LONG_QUESTION)
        for tab in tabs:
            await expect_growth(tab, ANSWER_LENGTH)
        await click(tabs[-1], "footer form button")
        for tab in tabs:
            await expect(tab, f"[{IS_IDLE}, {RUN_STATUSES}, {ERRORS}]", [True, ["stopped"], []])


@pytest.mark.parametrize("token_ttl_s", [1])
async def test_dashboard_replaces_expired_token(example: Example, tmp_path: Path) -> None:
    async with logged_in(example.url, "alice", tmp_path) as (_, tab):
        await send_message(tab, LONG_QUESTION)
        await expect_growth(tab, RUN_LENGTH)
        url = await get_read_url(tab)  # This token expires no earlier than the dashboard's.
        assert await fetch_status(tab, url) == 200
        await asyncio.to_thread(wait_until, lambda: httpx.head(url).status_code == 401, "the token did not expire")
        await expect_growth(tab, RUN_LENGTH)
        await click(tab, "footer form button")
        await expect(tab, f"[{IS_IDLE}, {RUN_STATUSES}, {ERRORS}]", [True, ["stopped"], []])
        await expect(tab, f"({RUN_LENGTH}) - ({ANSWER_LENGTH})", 1)  # The chat trims the last space.


async def test_logout_ends_session_tokens_and_live_reads(example: Example, tmp_path: Path) -> None:
    async with logged_in(example.url, "alice", tmp_path) as (browser, first), httpx.AsyncClient() as thief:
        await send_message(first, LONG_QUESTION)
        await expect_growth(first, ANSWER_LENGTH)
        second = await duplicate(browser, first)
        url = await get_read_url(first)
        (cookie,) = (await first.call("Network.getCookies"))["cookies"]
        thief.cookies.set(cookie["name"], cookie["value"])
        assert (await thief.get(f"{example.url}/api/session")).status_code == 200

        async with thief.stream("GET", f"{url}&offset=-1&live=sse", timeout=None) as live_read:
            assert live_read.status_code == 200
            await click(first, ".account button")
            async with asyncio.timeout(TIMEOUT_S):  # The read would otherwise last for a minute.
                with contextlib.suppress(httpx.RemoteProtocolError, httpx.ReadError):
                    await live_read.aread()
        # The process of each shard learns of the revocation separately.
        await asyncio.to_thread(wait_until, lambda: is_unauthenticated(url), "the token was not revoked")
        for path in ("session", "chat", "chat/1", "chat/1/stream", "chat/1/changes?after="):
            assert (await thief.get(f"{example.url}/api/{path}")).status_code == 401
        for path in ("chat", "chat/1/stop", "tasks"):
            assert (await thief.post(f"{example.url}/api/{path}", json={})).status_code == 401

        await second.wait_until(SHOWS_LOGIN)
        await submit(second, ".login", user="alice", password=PASSWORDS["bob"])
        await expect(second, ERRORS, ["The user name or the password is wrong."])
        await log_in(first, "alice")
        await expect_growth(first, RUN_LENGTH)


async def test_page_does_not_act_as_the_next_user(example: Example, tmp_path: Path) -> None:
    async with logged_in(example.url, "alice", tmp_path) as (browser, first):
        # A hidden tab does not poll its list of chats, so its next request is the question.
        await first.evaluate("void Object.defineProperty(document, 'hidden', { value: true, configurable: true })")
        second = await browser.open_tab(f"{example.url}/?login")
        await log_in(second, "bob")
        await send_message(first, QUESTION)
        await first.wait_until(f"{ERRORS}.some((text) => text.includes('Another user has logged in'))")
        assert (await fetch_json(second, "/api/chat"))["chats"] == []
        await first.evaluate("void Object.defineProperty(document, 'hidden', { value: false })")
        await first.wait_until(SHOWS_LOGIN)


def is_unauthenticated(url: str) -> bool:
    try:
        return httpx.head(url).status_code == 401
    except httpx.RemoteProtocolError:  # A revocation aborts the requests that are in flight when it arrives.
        return False


async def test_account_deletion_ends_everything(example: Example, example_dir: Path, tmp_path: Path) -> None:
    (auth_file,) = example_dir.parent.glob("*/data/examples/ai-chat/auth.toml")
    token = tokens.mint(tokens.signing_key(auth_file), all="*")
    async with (
        logged_in(example.url, "alice", tmp_path) as (_, alice),
        logged_in(example.url, "bob", tmp_path) as (_, bob),
        httpx.AsyncClient(base_url=example.url, timeout=TIMEOUT_S) as phone,
        Client((await fetch_json(alice, "/api/session"))["url"], token=token) as operator,
    ):
        await phone.post("/api/login", json={"user": "alice", "password": PASSWORDS["alice"]})
        for number in range(2):  # One task runs, and one is queued.
            task = {"id": f"{number:013}-task-phone", "text": LONG_QUESTION}
            assert (await phone.post("/api/tasks", json=task)).status_code == 200
        await send_message(bob, LONG_QUESTION)
        url = await get_read_url(alice)
        message = {"id": "1", "role": "user", "parts": [{"type": "text", "text": LONG_QUESTION}]}
        async with phone.stream("POST", "/api/chat", json={"id": "phone", "messages": [message]}) as answer:
            await expect(alice, f"{RUN_STATUSES}.sort()", ["running", "running", "waiting"])
            await save_screenshot(alice, "account")
            await alice.evaluate("window.confirm = () => true")
            await click(alice, ".delete-account")
            await asyncio.wait_for(answer.aread(), TIMEOUT_S)
        await alice.wait_until(SHOWS_LOGIN)
        assert (await operator.measure_prefix("tenants/alice/")).streams == 0
        assert (await phone.get("/api/session")).status_code == 401
        await asyncio.to_thread(wait_until, lambda: is_unauthenticated(url), "the token was not revoked")

        # A request that was authenticated before the deletion stores its task afterwards.
        tasks = operator.stream("tenants/alice/tasks", content_type="application/json")
        await tasks.create()
        await tasks.append({"chatId": "late", "questionId": "1", "user": "alice"})
        async with asyncio.timeout(TIMEOUT_S):
            while (await operator.measure_prefix("tenants/alice/")).streams:
                await expect_growth(bob, ANSWER_LENGTH)

        # A user's tasks run in order, so this one finishes only if the old ones have ended.
        await log_in(alice, "alice")
        await submit(alice, ".agent form", text=QUESTION)
        await expect(alice, f"[{TITLES}, {RUN_STATUSES}]", [[QUESTION], ["finished"]])
        assert (await operator.measure_prefix("tenants/alice/")).streams == 3  # The queue, the chat and its response.
        assert (await phone.get("/api/session")).status_code == 401
        await expect_growth(bob, ANSWER_LENGTH)


async def test_user_cannot_read_stop_or_change_chat_of_other_user(example: Example, tmp_path: Path) -> None:
    async with (
        logged_in(example.url, "alice", tmp_path) as (_, alice),
        logged_in(example.url, "bob", tmp_path) as (_, bob),
    ):
        await send_message(alice, LONG_QUESTION)
        await expect_growth(alice, ANSWER_LENGTH)
        chat_id = await get_chat_id(alice)
        api = f"/api/chat/{chat_id}"
        response_id = (await fetch_json(alice, api))["messages"][-1]["metadata"]["responseId"]

        assert (await fetch_json(bob, "/api/chat"))["chats"] == []
        assert (await fetch_json(bob, api))["messages"] == []
        assert await fetch_status(bob, f"{api}/stream") == 204
        for target in (response_id, f"../../../../alice/chats/{chat_id}/-/{response_id}"):
            assert await fetch_status(bob, f"{api}/stop?response_id={quote(target)}", method="POST") < 500

        for tab, status in ((alice, 200), (bob, 403)):
            session = await fetch_json(tab, "/api/session")
            origin = session["url"].split(",")[0]
            root = f"{origin}/v1/stream/"
            token = session["token"]
            for path in (chat_id, f"{chat_id}/-/{response_id}"):
                url = f"{root}tenants/alice/chats/{path}"
                assert await fetch_status(tab, f"{url}?access_token={token}") == status
                assert await fetch_status(tab, url) == 401
            follow = f"""import('{origin}/durable-streams.js')
                .then((module) => module.connect({{ url: '{root}', token: () => '{token}' }}))
                .then((connection) => connection.follow('tenants/alice/chats/').next())
                .then(() => 200, (error) => error.status)"""
            assert await tab.evaluate(follow) == status

        await load(bob, await alice.evaluate("location.href"))
        await send_message(bob, QUESTION)
        await expect_answer(bob, [QUESTION])
        await expect(bob, f"[{TITLES}, {RUN_STATUSES}]", [[QUESTION], ["finished"]])
        await load(alice)
        await expect_growth(alice, ANSWER_LENGTH)
        await expect(alice, f"[{QUESTIONS}, {RUN_STATUSES}]", [[LONG_QUESTION], ["running"]])


async def test_killed_backend_fails_its_runs_and_continues_them_after_restart(example: Example, tmp_path: Path) -> None:
    task = "Write a long report on Raft"
    async with logged_in(example.url, "alice", tmp_path) as (_, tab):
        await submit(tab, ".agent form", text=task)
        await expect_growth(tab, RUN_LENGTH)
        await send_message(tab, LONG_QUESTION)
        await expect_growth(tab, ANSWER_LENGTH)
        await expect(tab, RUN_STATUSES, ["running", "running"])

        await example.kill("backend")
        await expect(tab, RUN_STATUSES, ["failed", "failed"])
        await expect(tab, f"[{BANNER}, {ERRORS}, {IS_IDLE}]", [["Reconnecting…"], [], True])
        await expect(tab, texts(".stop"), ["Stop"])
        await save_screenshot(tab, "error")
        (shown,) = await tab.evaluate(ANSWERS)

        await example.restart_backend()
        await expect_continuation(tab)
        assert (await tab.evaluate(ANSWERS))[0].startswith(shown)
        await expect(tab, f"{texts('.assistant')}.length", 1)

        await expect(tab, RUN_STATUSES, ["running", "failed"] * 2)
        await click(tab, '.run[href*="-task-"]')
        await expect(tab, QUESTIONS, [task])
        await expect_continuation(tab)


async def test_page_continues_answer_that_has_used_its_attempts(example: Example, tmp_path: Path) -> None:
    async with logged_in(example.url, "alice", tmp_path) as (_, tab):
        await send_message(tab, "Please fail halfway")
        shown = f"[{RUN_STATUSES}, {ANSWERS}.length, {ERRORS}.length, {texts('.continue')}]"
        await expect(tab, shown, [["failed"] * 6, 6, 1, ["Continue"]])
        await save_screenshot(tab, "continue")
        await click(tab, ".continue")
        await expect(tab, shown, [["failed"] * 7, 7, 1, ["Continue"]])


async def test_agent_runs_tasks_in_order_without_blocking_other_user(example: Example, tmp_path: Path) -> None:
    tasks = ["Draft the release notes", "Write a long report on Raft"]
    async with logged_in(example.url, "alice", tmp_path) as (_, tab):
        for task in tasks:
            await submit(tab, ".agent form", text=task)
            await tab.wait_until("document.querySelector('.agent input:read-write')?.value === ''")
        await expect(tab, RUN_STATUSES, ["running", "finished"])
        await send_message(tab, QUESTION)
        await expect_answer(tab, [QUESTION])
        await expect(tab, TITLES, [QUESTION, *reversed(tasks)])
        await save_screenshot(tab, "chat")

        await click(tab, ".account button")
        await log_in(tab, "bob")
        await submit(tab, ".agent form", text=tasks[0])
        await expect(tab, RUN_STATUSES, ["finished"])


async def test_single_node_calls_configured_model_server(example_dir: Path, tmp_path: Path) -> None:
    async with running_llm() as model:
        env = {"OPENAI_API_KEY": "", "OPENAI_BASE_URL": f"{model.url}/3/v1"}
        with examples.launch_example(example_dir, env, f"--base-port={free_base_port(1)}") as (process, url):
            async with logged_in(url, "bob", tmp_path) as (_, tab):
                await send_message(tab, QUESTION)
                await expect(tab, f"[{ANSWERS}, {IS_IDLE}]", [["t0 t1 t2"], True])
                await click(tab, ".regenerate")
                await expect(tab, f"[{ANSWERS}, {RUN_STATUSES}]", [["t0 t1 t2"], ["finished", "finished"]])
                await asyncio.to_thread(process.terminate)  # The open tab holds a long poll.
            assert "Traceback" not in process.stderr, process.stderr
        assert model.request_count == 2
