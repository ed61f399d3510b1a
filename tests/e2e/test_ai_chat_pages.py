"""Browser tests of the pages of ``examples/ai-chat``: outages, input, the team chat and deletion. They use one node."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import httpx
import pytest

from tests.e2e import examples
from tests.e2e.devtools import TIMEOUT_S, Browser, Tab
from tests.e2e.test_ai_chat import (
    ANSWER_LENGTH,
    ANSWERS,
    BANNER,
    ERRORS,
    IS_IDLE,
    LONG_QUESTION,
    PASSWORDS,
    QUESTION,
    QUESTIONS,
    SHOWS_LOGIN,
    TITLES,
    click,
    duplicate,
    expect,
    expect_answer,
    expect_growth,
    fetch_json,
    fetch_status,
    load,
    log_in,
    logged_in,
    save_screenshot,
    send_message,
    submit,
    texts,
)
from tests.support.cluster_process import free_base_port
from tests.support.fake_llm import raw_response, running_llm

pytestmark = pytest.mark.nightly(part="browser")

AUTHORS = texts(".author")
DELIVERIES = texts(".delivery")
BUTTONS = texts("footer form button")
SCRIPTED_MODEL = {"CHAT_PAUSE": "0.02", "OPENAI_API_KEY": "", "OPENAI_BASE_URL": ""}
REFUSE_POSTS = """{
    const original = fetch
    const refusal = () => new Response('', { status: 429 })
    window.fetch = async (url, init) => init?.method === 'POST' ? refusal() : original(url, init)
}"""
OUTAGES = {
    "network": "Promise.reject(new TypeError('Failed to fetch'))",
    "proxy-404": "Promise.resolve(new Response('404 page not found', { status: 404 }))",
    "proxy-502": "Promise.resolve(new Response('<h1>Bad Gateway</h1>', { status: 502 }))",
}
"""The results of ``fetch`` during an outage."""


@pytest.fixture(scope="module")
def example_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return examples.build_example("ai-chat", tmp_path_factory.mktemp("examples"))


@pytest.fixture(scope="module")
def url(example_dir: Path) -> Iterator[str]:
    """Serve the example, and yield its URL."""
    with examples.launch_example(example_dir, SCRIPTED_MODEL, f"--base-port={free_base_port(1)}") as (_, url):
        yield url


@contextlib.asynccontextmanager
async def as_alice(url: str, directory: Path) -> AsyncIterator[tuple[Browser, Tab]]:
    """Log in as Alice. Afterwards, delete her account, which ends her answers."""
    try:
        async with logged_in(url, "alice", directory) as (browser, tab):
            yield browser, tab
    finally:
        async with httpx.AsyncClient(base_url=url, timeout=TIMEOUT_S) as client:
            await client.post("/api/login", json={"user": "alice", "password": PASSWORDS["alice"]})
            (await client.post("/api/delete-account")).raise_for_status()


@contextlib.asynccontextmanager
async def in_team_chat(url: str, directory: Path) -> AsyncIterator[tuple[Tab, Tab]]:
    """Yield the tabs of Alice and Bob during a long answer to Alice. Afterwards, delete the team chat."""
    async with logged_in(url, "alice", directory) as (_, alice), logged_in(url, "bob", directory) as (_, bob):
        for member in (alice, bob):
            await load(member, f"{url}/?team")
        await send_message(alice, LONG_QUESTION)
        try:
            await expect_growth(bob, ANSWER_LENGTH)
            yield alice, bob
        finally:
            await fetch_status(alice, "/api/team/chat/general", method="DELETE")


async def send_during_answer(tab: Tab, text: str) -> None:
    await tab.evaluate("document.querySelector('footer input').focus()")
    await tab.call("Input.insertText", text=text)
    await click(tab, "footer .primary")
    await expect(tab, DELIVERIES, ["Waiting to be sent…"])


async def begin_outage(tab: Tab, result: str) -> None:
    """Fail the requests of this page and of later ones, until ``end_outage``."""
    source = f"""{{
        const original = fetch
        window.fetch = (...request) => sessionStorage.isDown ? {result} : original(...request)
    }}"""
    await tab.call("Page.enable")
    await tab.call("Page.addScriptToEvaluateOnNewDocument", source=source, runImmediately=True)
    await tab.evaluate("sessionStorage.isDown = true")


async def end_outage(tab: Tab) -> None:
    await tab.evaluate("delete sessionStorage.isDown")
    await expect(tab, BANNER, [""])


async def confirm(tab: Tab, selector: str) -> None:
    await tab.evaluate("window.confirm = () => true")
    await click(tab, selector)


@pytest.mark.parametrize("outage", OUTAGES)
async def test_outage_shows_banner_and_marks_unsent_question(url: str, tmp_path: Path, outage: str) -> None:
    async with as_alice(url, tmp_path) as (_, tab):
        await load(tab)
        await begin_outage(tab, OUTAGES[outage])
        await send_message(tab, QUESTION)
        await expect(tab, f"[{BANNER}, {QUESTIONS}, {DELIVERIES}]", [["Reconnecting…"], [QUESTION], ["Not sent"]])
        await expect(tab, ERRORS, [])
        await end_outage(tab)
        await expect(tab, f"[{DELIVERIES}, {texts('.regenerate')}]", [["Not sent"], ["Send again"]])
        await click(tab, ".regenerate")
        await expect_answer(tab, [QUESTION])
        assert await tab.evaluate(DELIVERIES) == []

        await tab.evaluate("sessionStorage.isDown = true")
        await tab.call("Page.reload")
        await expect(tab, f"[{BANNER}, {texts('.notice')}]", [["Reconnecting…"], ["Loading…"]])
        await end_outage(tab)
        await expect_answer(tab, [QUESTION])


async def test_runs_recover_from_proxy_404_during_reload(url: str, tmp_path: Path) -> None:
    async with as_alice(url, tmp_path) as (_, tab):
        await begin_outage(
            tab, f"(String(request[0]).startsWith('/api') ? original(...request) : {OUTAGES['proxy-404']})"
        )
        await load(tab)
        await expect(tab, f"[{BANNER}, {ERRORS}]", [["Reconnecting…"], []])
        await end_outage(tab)
        await expect(tab, f"[{texts('.dashboard h2 small')}, {ERRORS}]", [["0 running"], []])


async def test_refused_question_returns_to_the_message_box(url: str, tmp_path: Path) -> None:
    refusal = "Promise.resolve(new Response('<title>413 Too Large</title>', { status: 413 }))"
    async with as_alice(url, tmp_path) as (_, tab):
        await load(tab)
        await begin_outage(tab, f"(request[0] === '/api/chat' && request[1].body ? {refusal} : original(...request))")
        await send_message(tab, QUESTION)
        await expect(tab, f"[document.querySelector('footer input').value, {ERRORS}]", [QUESTION, ["413 Too Large"]])
        await end_outage(tab)
        await click(tab, "footer .primary")
        await expect_answer(tab, [QUESTION])


async def test_failed_login_keeps_fields_and_explains(url: str, tmp_path: Path) -> None:
    async with as_alice(url, tmp_path) as (browser, _):
        tab = await browser.open_tab(f"{url}/?login")
        lengths = "[...document.querySelectorAll('input')].map((input) => input.value.length)"
        await tab.wait_until(SHOWS_LOGIN)
        await submit(tab, ".login", user="alice", password="x" * 10_001)
        await expect(tab, f"[{ERRORS}, {lengths}]", [["String should have at most 10000 characters"], [5, 10_001]])
        await begin_outage(tab, OUTAGES["proxy-404"])
        await click(tab, ".login button")
        await expect(tab, f"[{BANNER}, {lengths}]", [["Reconnecting…"], [5, 10_001]])
        await end_outage(tab)


async def test_small_screen_refuses_spaces_and_survives_double_click(url: str, tmp_path: Path) -> None:
    async with as_alice(url, tmp_path) as (_, tab):
        await tab.call("Emulation.setDeviceMetricsOverride", width=360, height=640, deviceScaleFactor=1, mobile=True)
        await send_message(tab, "   ")
        assert await tab.evaluate("document.querySelector('footer input').value") == "   "

        await tab.call("Input.insertText", text=LONG_QUESTION)
        box = await tab.evaluate(
            "scrollTo(0, 0), document.querySelector('footer .primary').getBoundingClientRect().toJSON()"
        )
        assert box["bottom"] <= 640
        assert await tab.evaluate("document.documentElement.scrollWidth") == 360
        for count in (1, 2):
            for event in ("mousePressed", "mouseReleased"):
                point = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
                await tab.call("Input.dispatchMouseEvent", type=event, button="left", clickCount=count, **point)
            await expect_growth(tab, ANSWER_LENGTH)


async def test_deletion_empties_chat_in_every_tab(url: str, tmp_path: Path) -> None:
    async with as_alice(url, tmp_path) as (browser, first):
        await send_message(first, LONG_QUESTION)
        await expect_growth(first, ANSWER_LENGTH)
        second = await duplicate(browser, first)
        await expect_growth(second, ANSWER_LENGTH)
        await confirm(first, ".delete-chat")
        for tab in (first, second):
            await expect(tab, f"[{QUESTIONS}, {TITLES}, {ERRORS}, {BANNER}, {IS_IDLE}]", [[], [], [], [""], True])
        await send_message(second, QUESTION)
        await expect_answer(second, [QUESTION])
        await expect(first, TITLES, [QUESTION])


async def test_team_shares_one_chat_with_authors(url: str, tmp_path: Path) -> None:
    questions = [LONG_QUESTION, QUESTION]
    async with as_alice(url, tmp_path) as (_, tab), logged_in(url, "bob", tmp_path) as (_, bob):
        await load(tab, f"{url}/?chat=general")  # This private chat has the ID of the team chat.
        await send_message(tab, "A secret")
        await expect_answer(tab, ["A secret"])
        for member in (tab, bob):
            await load(member, f"{url}/?team")
        await send_message(tab, questions[0])
        await expect_growth(bob, ANSWER_LENGTH)

        await send_during_answer(bob, questions[1])
        await expect_growth(bob, ANSWER_LENGTH)
        assert await bob.evaluate(DELIVERIES) == ["Waiting to be sent…"]
        await click(tab, "footer form button")
        for member in (tab, bob):
            await expect_answer(member, questions)
            await expect(member, f"[{AUTHORS}, {DELIVERIES}]", [["alice", "bob"], []])
        assert (await fetch_json(bob, "/api/chat"))["chats"] == []

        message = {"id": "1", "role": "user", "parts": [{"type": "text", "text": "?"}], "metadata": {"author": "alice"}}
        request = {"headers": {"Content-Type": "application/json"}, "method": "POST"}
        body = json.dumps({"id": "general", "message": message})
        assert await fetch_status(bob, "/api/team/chat", body=body, **request) == 403

        await confirm(tab, ".delete-account")
        await tab.wait_until(SHOWS_LOGIN)
        assert await fetch_status(tab, "/api/team/chat/general") == 401
        await load(bob)
        await expect(bob, AUTHORS, ["alice", "bob"])

        await log_in(tab, "alice")
        await load(tab, f"{url}/?team")
        await confirm(bob, ".delete-chat")
        for member in (tab, bob):
            await expect(member, f"[{QUESTIONS}, {ERRORS}]", [[], []])


async def test_member_with_unsent_question_can_stop_the_answer(url: str, tmp_path: Path) -> None:
    async with in_team_chat(url, tmp_path) as (alice, bob):
        await send_during_answer(bob, QUESTION)
        await click(bob, "footer form button")  # The first Stop ends only the wait.
        await expect(bob, DELIVERIES, ["Not sent"])
        await save_screenshot(bob, "unsent")
        assert await bob.evaluate(BUTTONS) == ["Stop", "Send"]
        await click(bob, "footer form button")
        for member in (alice, bob):
            await expect(member, BUTTONS, ["Send"])

        await send_message(alice, LONG_QUESTION)
        await expect(bob, f"[{ANSWERS}.length, {BUTTONS}]", [2, ["Stop", "Send"]])
        await click(bob, "footer form button")
        await expect(alice, BUTTONS, ["Send"])
        await expect(bob, f"[{QUESTIONS}.at(-1), {DELIVERIES}]", [QUESTION, ["Not sent"]])


@pytest.mark.parametrize("cause", ["stop", "deletion"])
async def test_discarded_question_is_never_sent(url: str, tmp_path: Path, cause: str) -> None:
    async with in_team_chat(url, tmp_path) as (alice, bob):
        await send_during_answer(bob, "Discard me")
        if cause == "stop":
            await click(bob, "footer form button")
        else:
            await fetch_status(alice, "/api/team/chat/general", method="DELETE")
        await expect(bob, DELIVERIES, ["Not sent"])
        assert await bob.evaluate(texts(".discard")) == ["Discard"]
        await click(bob, ".discard")
        if cause == "deletion":
            await expect(bob, f"[{QUESTIONS}, {ERRORS}]", [[], []])
            await send_message(alice, LONG_QUESTION)
        await expect(bob, f"[{QUESTIONS}, {ERRORS}, {BUTTONS}]", [[LONG_QUESTION], [], ["Stop", "Send"]])

        await send_during_answer(bob, QUESTION)
        await click(alice, "footer form button")
        await expect_answer(alice, [LONG_QUESTION, QUESTION])


async def test_regenerated_answer_belongs_to_the_member_who_requested_it(url: str, tmp_path: Path) -> None:
    async with in_team_chat(url, tmp_path) as (alice, bob):
        await click(alice, "footer form button")
        for member in (alice, bob):
            await expect(member, BUTTONS, ["Send"])
        await click(bob, ".regenerate")
        await alice.wait_until(f"!({IS_IDLE})")
        for member in (alice, bob):
            await expect_growth(member, ANSWER_LENGTH)
        assert [await member.evaluate(BUTTONS) for member in (alice, bob)] == [["Stop", "Send"], ["Stop"]]
        await load(alice)
        await expect(alice, BUTTONS, ["Stop", "Send"])


async def test_refused_regeneration_restores_the_answer_without_stop(url: str, tmp_path: Path) -> None:
    async with as_alice(url, tmp_path) as (_, tab):
        await send_message(tab, QUESTION)
        await expect_answer(tab, [QUESTION])
        answers = await tab.evaluate(ANSWERS)
        await tab.evaluate(REFUSE_POSTS)
        await click(tab, ".regenerate")
        await tab.wait_until(f"{ERRORS}.length")
        await expect(tab, ANSWERS, answers)
        assert await tab.evaluate(texts(".stop")) == []


async def test_task_on_dead_connection_fails_and_keeps_its_text(url: str, tmp_path: Path) -> None:
    async with as_alice(url, tmp_path) as (_, tab):
        await tab.call("Fetch.enable", patterns=[{"urlPattern": "*/api/tasks"}])  # The request is never resumed.
        await submit(tab, ".agent form", text=QUESTION)
        await tab.wait_until(f"{ERRORS}.some((text) => text.includes('Cannot queue the task'))")
        assert await tab.evaluate("document.querySelector('.agent input:read-write').value") == QUESTION


async def test_refusal_by_provider_is_explained_without_its_text(example_dir: Path, tmp_path: Path) -> None:
    body = json.dumps({"error": {"message": "Incorrect API key provided: sk-secret"}}).encode()
    explanations = {401: "OPENAI_API_KEY", 404: "OPENAI_MODEL", 429: "quota", 400: "status 400"}
    headers = [("content-type", "application/json"), ("x-should-retry", "false")]
    async with running_llm() as model:
        env = {"OPENAI_API_KEY": "sk-secret", "OPENAI_BASE_URL": f"{model.url}/3/v1", "CHAT_RETRY_DELAY": "600"}
        with examples.launch_example(example_dir, env, f"--base-port={free_base_port(1)}") as (_, url):
            async with logged_in(url, "bob", tmp_path) as (_, tab):
                for count, (status, explanation) in enumerate(explanations.items(), 1):
                    # The worker makes its first attempt at once.
                    model.raw_responses = [raw_response(status, headers, body)] * 2
                    await load(tab, f"{url}/?chat={status}")
                    await send_message(tab, QUESTION)
                    await tab.wait_until(f"{texts('.run.failed')}.length === {2 * count}")
                    await load(tab)
                    await tab.wait_until(f"{ERRORS}.length > 0")
                    await save_screenshot(tab, f"provider-{status}")
                    assert explanation in (await tab.evaluate(ERRORS))[0]
                    assert "sk-secret" not in json.dumps(await fetch_json(tab, f"/api/chat/{status}"))


async def test_ctrl_c_during_an_answer_prints_no_traceback(example_dir: Path, tmp_path: Path) -> None:
    with examples.launch_example(example_dir, SCRIPTED_MODEL, f"--base-port={free_base_port(1)}") as (process, url):
        async with logged_in(url, "bob", tmp_path) as (_, tab):
            await submit(tab, ".agent form", text=LONG_QUESTION)
            await send_message(tab, LONG_QUESTION)
            await expect_growth(tab, ANSWER_LENGTH)
            errors = await asyncio.to_thread(examples.press_ctrl_c, process)
    assert "Traceback" not in errors, errors
