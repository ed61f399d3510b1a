"""Browser tests of the runs, the task form and the retries of ``examples/ai-chat``, with one node."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from durable_streams_client import Client, tokens
from tests.e2e import examples
from tests.e2e.test_ai_chat import (
    ANSWER,
    ANSWERS,
    ERRORS,
    QUESTION,
    RUN_STATUSES,
    click,
    expect,
    fetch_json,
    get_chat_id,
    load,
    logged_in,
    send_message,
    submit,
    texts,
)
from tests.support.cluster_process import free_base_port
from tests.support.fake_llm import raw_response, running_llm
from tests.support.server_process import LOOPBACK, free_ports

pytestmark = pytest.mark.nightly(part="browser")

FAILING_QUESTION = "Please fail halfway"
TASK_TEXT = "document.querySelector('.agent input').value"


@pytest.fixture(scope="module")
def example_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return examples.build_example("ai-chat", tmp_path_factory.mktemp("examples"))


@pytest.fixture
def url(example_dir: Path) -> Iterator[str]:
    """Serve the example with a retry delay that outlasts the tests."""
    env = {"CHAT_PAUSE": "0", "CHAT_RETRY_DELAY": "600", "OPENAI_API_KEY": "", "OPENAI_BASE_URL": ""}
    with examples.launch_example(example_dir, env, f"--base-port={free_base_port(1)}") as (_, url):
        yield url


async def test_stop_ends_failed_answer_that_the_model_has_continued(url: str, tmp_path: Path) -> None:
    async with logged_in(url, "alice", tmp_path) as (_, tab):
        await send_message(tab, FAILING_QUESTION)
        await expect(tab, f"[{RUN_STATUSES}, {ANSWERS}.length, {texts('.stop')}]", [["failed"] * 2, 2, ["Stop"]])
        assert " ".join(await tab.evaluate(ANSWERS)).split() == ANSWER.split()[:12]
        await click(tab, ".stop")
        await expect(tab, f"[{ERRORS}, {texts('.stop')}]", [[], []])
        await load(tab)
        history = await fetch_json(tab, f"/api/chat/{await get_chat_id(tab)}")
        assert history["messages"][-1]["metadata"]["responseStatus"] == "stopped"


async def test_tasks_are_queued_once_and_listed_while_they_wait(url: str, tmp_path: Path) -> None:
    (closed_port,) = free_ports(1)
    async with logged_in(url, "bob", tmp_path) as (_, tab):
        # The first node of the session is down.
        script = f"""const {{ json }} = Response.prototype
            Response.prototype.json = async function () {{
              const body = await json.call(this)
              if (body?.token) body.url = `http://{LOOPBACK}:{closed_port},${{body.url}}`
              return body
            }}"""
        await tab.call("Page.enable")
        await tab.call("Page.addScriptToEvaluateOnNewDocument", source=script)
        await load(tab)

        await submit(tab, ".agent form", text="  ")
        assert await tab.evaluate("!document.querySelector('.agent form').checkValidity()")
        await submit(tab, ".agent form", text="x" * 10_000)
        await tab.wait_until(f"{ERRORS}[0]?.includes('at most 10000 characters')")
        assert await tab.evaluate(f"{TASK_TEXT}.length") == 10_002

        await tab.evaluate(f"{TASK_TEXT} = ''")
        await submit(tab, ".agent form", text=FAILING_QUESTION)
        await expect(tab, RUN_STATUSES, ["failed"] * 2)  # As after a crash, the first failure causes no delay.
        await tab.evaluate(f"{TASK_TEXT} = 'Next'")
        await tab.evaluate("""(async (button) => {
            button.click()
            await null
            button.click()
        })(document.querySelector('.agent button'))""")
        await expect(tab, f"[{RUN_STATUSES}, {TASK_TEXT}, {ERRORS}]", [["waiting", "failed", "failed"], "", []])
        assert len((await fetch_json(tab, "/api/chat"))["chats"]) == 2


async def test_retry_after_lost_response_queues_task_once(url: str, tmp_path: Path) -> None:
    async with logged_in(url, "alice", tmp_path) as (_, tab):
        await tab.evaluate("""{
            const original = fetch
            window.fetch = async (url, init) => {
              const response = await original(url, init)
              if (url !== '/api/tasks') return response
              window.fetch = original
              throw new TypeError('Failed to fetch')
            }
        }""")
        await submit(tab, ".agent form", text=QUESTION)
        await expect(tab, f"[{RUN_STATUSES}, {ERRORS}.length]", [["finished"], 1])
        await click(tab, ".agent button")
        await expect(tab, TASK_TEXT, "")
        assert len((await fetch_json(tab, "/api/chat"))["chats"]) == 1
        await submit(tab, ".agent form", text=QUESTION)
        await expect(tab, RUN_STATUSES, ["finished"] * 2)


async def test_task_that_the_queue_refuses_is_not_listed(url: str, example_dir: Path, tmp_path: Path) -> None:
    (auth_file,) = example_dir.parent.glob("*/data/examples/ai-chat/auth.toml")
    token = tokens.mint(tokens.signing_key(auth_file), all="*")
    async with logged_in(url, "alice", tmp_path) as (_, tab):
        async with Client((await fetch_json(tab, "/api/session"))["url"], token=token) as operator:
            await operator.stream("tenants/alice/tasks", content_type="text/plain").create()
        await submit(tab, ".agent form", text=QUESTION)
        await expect(tab, f"[{TASK_TEXT}, {ERRORS}.length]", [QUESTION, 1])
        assert (await fetch_json(tab, "/api/chat"))["chats"] == []
        await expect(tab, RUN_STATUSES, [])


async def test_dashboard_says_that_the_agent_has_abandoned_a_task(example_dir: Path, tmp_path: Path) -> None:
    async with running_llm() as model:
        model.raw_responses = [raw_response(400, [], b"")] * 100
        env = {"CHAT_RETRY_DELAY": "1", "OPENAI_API_KEY": "none", "OPENAI_BASE_URL": f"{model.url}/3/v1"}
        with examples.launch_example(example_dir, env, f"--base-port={free_base_port(1)}") as (_, url):
            async with logged_in(url, "alice", tmp_path) as (_, tab):
                await submit(tab, ".agent form", text=QUESTION)
                await expect(tab, texts(".abandoned"), ["The agent has abandoned this task."])


async def test_ended_run_is_never_shown_as_running_after_a_load(url: str, tmp_path: Path) -> None:
    async with logged_in(url, "alice", tmp_path) as (_, tab):
        await send_message(tab, QUESTION)
        await expect(tab, RUN_STATUSES, ["finished"])
        script = f"""window.seenStatuses = new Set()
            const record = () => {RUN_STATUSES}.forEach((status) => seenStatuses.add(status))
            new MutationObserver(record).observe(document, {{ subtree: true, childList: true, characterData: true }})"""
        await tab.call("Page.enable")
        await tab.call("Page.addScriptToEvaluateOnNewDocument", source=script)
        await load(tab)
        await tab.wait_until("seenStatuses.has('finished')")
        assert not await tab.evaluate("seenStatuses.has('running')")


async def test_login_returns_to_the_team_chat(url: str, tmp_path: Path) -> None:
    async with logged_in(f"{url}/?team", "alice", tmp_path) as (_, tab):
        assert await tab.evaluate(texts("main h2")) == ["Team chat"]
