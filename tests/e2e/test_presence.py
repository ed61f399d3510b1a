"""Browser tests of ``examples/presence``, with the official JavaScript packages, PostgreSQL and three nodes."""

import asyncio
import contextlib
import json
import os
import re
import shlex
import signal
import socket
import subprocess
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from tests.e2e import examples
from tests.e2e.devtools import Tab, running_browser
from tests.e2e.test_ai_chat import expect, save_screenshot, texts
from tests.support.cluster_process import LocalCluster, free_base_port, wait_for_exit
from tests.support.server_process import LOOPBACK, Process, running, wait_until

pytestmark = pytest.mark.nightly(part="browser")

SCREENSHOTS = Path(os.environ["SCREENSHOTS"]) if "SCREENSHOTS" in os.environ else None
"""Optional directory in which to save screenshots, for inspection or for the example's README."""
TITLES = [
    "Write the release notes",
    "Answer the support questions",
    "Find out why the build is slow",
    "Plan the next week",
]
GLOBEX_TITLES = ["Order new laptops", "Prepare the audit"]
ROWS = "[...document.querySelectorAll('li')]"
ALL_TASKS_ASSIGNED = (
    f"{ROWS}.every((row) => row.querySelector(':checked') || row.querySelectorAll('span').length === 1)"
)
"""True when every open task has exactly one assignee. Agents move to unassigned tasks until none is left."""
IS_SETTLED = "!document.querySelector('[aria-busy=true]')"
"""True when no task shows an optimistic write."""
ALERT = "document.querySelector('[role=alert]')?.innerText"
IS_RECONNECTING = "document.body.innerText.includes('Reconnecting…')"
TYPED_TITLE = "document.forms[0].elements.title.value"


@dataclass
class Board:
    """The running example."""

    process: Process
    url: str
    cluster: LocalCluster

    def find_last_line(self, text: str) -> str:
        """Return the newest line of the example's output that contains ``text``."""
        return next(line for line in reversed(self.process.stdout_lines) if text in line)

    def psql(self, statements: str | None = None) -> str:
        """Run the psql command that the example printed, optionally with other statements, and return its output."""
        *command, sample = shlex.split(self.find_last_line("psql"))
        command += [statements or sample, "--no-psqlrc", "--tuples-only", "--no-align"]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=30, check=True).stdout.strip()

    @contextlib.contextmanager
    def connector_killed(self) -> Iterator[None]:
        """Kill the connector with the printed process ID, and restart it with Enter when the block ends."""
        os.kill(int(self.find_last_line("kill the connector").split()[-1]), signal.SIGKILL)
        wait_until(lambda: self.psql("SELECT active FROM pg_replication_slots") == "f", "the slot is still active")
        yield
        self.process.write_stdin("\n")
        self.process.wait_line("kill the connector")

    @contextlib.contextmanager
    def backend_killed(self) -> Iterator[None]:
        """Kill the backend with the printed process ID, and restart it with Enter when the block ends."""
        pid = int(self.find_last_line("kill the backend").split()[-1])
        os.kill(pid, signal.SIGKILL)
        wait_for_exit([pid])
        yield
        self.process.write_stdin("\n")
        self.process.wait_line("open http")

    @contextlib.contextmanager
    def backend_frozen(self) -> Iterator[int]:
        """Pause the backend, so that its connections stay open without any response. Yield its process ID."""
        pid = int(self.find_last_line("kill the backend").split()[-1])
        os.kill(pid, signal.SIGSTOP)
        try:
            yield pid
        finally:
            os.kill(pid, signal.SIGKILL)  # Otherwise, it would still execute the requests.
            wait_for_exit([pid])
        self.process.write_stdin("\n")
        self.process.wait_line("open http")


@pytest.fixture(scope="module")
def example_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return examples.build_example("presence", tmp_path_factory.mktemp("example"))


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with running(LocalCluster(tmp_path / "cluster")) as nodes:
        yield nodes


@contextlib.contextmanager
def running_board(example_dir: Path, cluster: LocalCluster) -> Iterator[Board]:
    with examples.launch_example(example_dir, {**examples.addresses(cluster), "AGENT_PAUSE": "0.5"}) as (process, url):
        yield Board(process, url, cluster)
        assert "Traceback" not in process.stderr, process.stderr


@pytest.fixture
def board(example_dir: Path, cluster: LocalCluster) -> Iterator[Board]:
    with running_board(example_dir, cluster) as running_example:
        yield running_example


@contextlib.asynccontextmanager
async def join_as(name: str, board: Board, directory: Path) -> AsyncIterator[Tab]:
    """Open the board in a new browser, and enter a name."""
    (directory / name).mkdir()
    async with running_browser(directory / name, "--window-size=1000,600") as browser:
        tab = await browser.open_tab()
        await tab.navigate(board.url)
        await expect_titles(tab, TITLES)
        await tab.evaluate("document.querySelector('[name=name]').select()")
        await tab.call("Input.insertText", text=name)
        yield tab


async def expect_titles(tab: Tab, titles: list[str]) -> None:
    await tab.wait_until(
        f"{ROWS}.map((row) => row.querySelector('.title').innerText).join() === {json.dumps(','.join(titles))}"
    )


async def click(tab: Tab, task: int, selector: str) -> None:
    await tab.evaluate(f"{ROWS}[{task}].querySelector('{selector}').click()")


async def add_task(tab: Tab, title: str) -> None:
    await tab.evaluate(f"{TYPED_TITLE} = {json.dumps(title)}; document.forms[0].requestSubmit()")


def is_assigned(task: int, name: str) -> str:
    """Return a JavaScript condition that is true if ``name`` is shown on the task."""
    return f"{ROWS}[{task}]?.innerText.includes('{name}')"


async def test_users_and_agents_converge_across_leader_failure(board: Board, tmp_path: Path) -> None:
    async with join_as("Kyle", board, tmp_path) as first, join_as("Sam", board, tmp_path) as second:
        await click(first, 1, ".title")
        await second.wait_until(is_assigned(1, "Kyle"))
        await click(second, 2, ".title")
        os.kill(board.cluster.pids[board.cluster.leader()], signal.SIGKILL)
        await click(first, 3, ".title")
        board.psql("INSERT INTO tasks (title, done) VALUES ('Sync the tasks from Postgres', true)")
        for tab in (first, second):
            await expect_titles(tab, [*TITLES, "Sync the tasks from Postgres"])
            await tab.wait_until(f"{is_assigned(3, 'Kyle')} && {is_assigned(2, 'Sam')}")
            # Kyle left a task, so this proves that an agent wrote after the failure.
            await tab.wait_until(ALL_TASKS_ASSIGNED)
        if SCREENSHOTS is not None:
            await asyncio.to_thread((SCREENSHOTS / "board.png").write_bytes, await first.screenshot())
        await first.navigate("about:blank")
        await second.wait_until("!document.body.innerText.includes('Kyle')")


async def test_each_tenant_sees_only_its_own_rows(board: Board, tmp_path: Path) -> None:
    async with join_as("Kyle", board, tmp_path) as acme, join_as("Sam", board, tmp_path) as globex:
        await globex.evaluate("[...document.querySelectorAll('nav a')].at(-1).click()")
        await expect_titles(globex, GLOBEX_TITLES)
        await add_task(globex, "Private")
        await expect_titles(globex, [*GLOBEX_TITLES, "Private"])
        await globex.wait_until(IS_SETTLED)
        board.psql("UPDATE tasks SET org_id = 'globex' WHERE id = '2'")
        await expect_titles(globex, [TITLES[1], *GLOBEX_TITLES, "Private"])
        await expect_titles(acme, [TITLES[0], *TITLES[2:]])

    async with httpx.AsyncClient(base_url=board.url, headers={"authorization": "Bearer demo-acme"}) as http:
        assert (await http.get("/streams/presence/org/acme/tasks")).status_code == 200
        for path in ("org/globex/tasks", "org/globex/team", "db/-/sync"):
            assert (await http.get(f"/streams/presence/{path}")).status_code == 403
        assert (await http.delete("/api/tasks/5")).status_code == 404
        assert (await http.delete("/api/tasks/1", headers={"authorization": "Bearer other"})).status_code == 401


async def test_statements_typed_in_psql_appear_on_page(board: Board, tmp_path: Path) -> None:
    async with join_as("Kyle", board, tmp_path) as tab:
        assert board.psql() == "UPDATE 1"
        await expect_titles(tab, ["Hello from psql", *TITLES[1:]])
        board.psql("INSERT INTO tasks (title) VALUES ('Inserted')")
        await expect_titles(tab, ["Hello from psql", *TITLES[1:], "Inserted"])
        board.psql("DELETE FROM tasks WHERE id IN ('1', '2')")
        await expect_titles(tab, [*TITLES[2:], "Inserted"])
        board.psql("TRUNCATE tasks")
        await expect_titles(tab, [])
        board.psql("INSERT INTO tasks (id, title) VALUES ('3', 'Reused key')")
        await expect_titles(tab, ["Reused key"])
        await tab.wait_until(f"{is_assigned(0, 'Ada')} || {is_assigned(0, 'Grace')}")


async def test_optimistic_write_settles_with_its_transaction_or_rolls_back(board: Board, tmp_path: Path) -> None:
    async with join_as("Kyle", board, tmp_path) as tab:
        with board.connector_killed():
            await add_task(tab, "Optimistic")
            await expect_titles(tab, [*TITLES, "Optimistic"])
            wait_until(lambda: board.psql("SELECT count(*) FROM tasks") == "7", "the write was not committed")
            assert not await tab.evaluate(IS_SETTLED)
        await tab.wait_until(IS_SETTLED)
        await click(tab, 0, "[type=checkbox]")
        await click(tab, 1, ".remove")
        titles = [TITLES[0], *TITLES[2:], "Optimistic"]
        await expect_titles(tab, titles)
        await tab.wait_until(f"{IS_SETTLED} && {ROWS}[0].querySelector(':checked')")
        wait_until(lambda: board.psql("SELECT count(*) FROM tasks WHERE NOT done") == "5", "a write is missing")
        assert not await tab.evaluate(ALERT)

        await add_task(tab, "Optimistic")
        await tab.wait_until(f"{ALERT}?.includes('already exists')")
        await expect_titles(tab, titles)


async def test_page_reconciles_after_slot_is_lost(board: Board, tmp_path: Path) -> None:
    async with join_as("Kyle", board, tmp_path) as tab:
        with board.connector_killed():
            board.psql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
            board.psql("DELETE FROM tasks WHERE id = '1'; UPDATE tasks SET title = 'Updated' WHERE id = '2'")
            board.psql("INSERT INTO tasks (title) VALUES ('Inserted')")
        await expect_titles(tab, ["Updated", *TITLES[2:], "Inserted"])
        board.psql("DELETE FROM tasks WHERE id = '3'")
        await expect_titles(tab, ["Updated", TITLES[3], "Inserted"])
        await tab.navigate("about:blank")
        await tab.navigate(board.url)  # A new reader replays both snapshots.
        await expect_titles(tab, ["Updated", TITLES[3], "Inserted"])


async def test_person_stays_on_board_only_while_page_runs(board: Board, tmp_path: Path) -> None:
    async with join_as("Kyle", board, tmp_path) as tab:
        await click(tab, 0, ".title")
        async with join_as("Sam", board, tmp_path) as other:
            await click(other, 1, ".title")
            await tab.wait_until(is_assigned(1, "Sam"))
            await other.call("Network.enable")
            await other.call("Network.setBlockedURLs", urls=["*/api/*"])
            await other.wait_until(IS_RECONNECTING)
            await tab.wait_until(f"!{is_assigned(1, 'Sam')}")
            await other.call("Network.setBlockedURLs", urls=[])
            await other.wait_until(f"!{IS_RECONNECTING}")
            await tab.wait_until(is_assigned(1, "Sam"))
            with board.backend_killed():
                await other.navigate("about:blank")
                await tab.wait_until(IS_RECONNECTING)
            await tab.wait_until(f"!{IS_RECONNECTING} && !{is_assigned(1, 'Sam')}")

        # Kyle has outlasted two timeouts, and his heartbeats have written nothing.
        async with httpx.AsyncClient(base_url=board.url, headers={"authorization": "Bearer demo-acme"}) as http:
            events = (await http.get("/streams/presence/org/acme/team")).json()
        me = next(event["key"] for event in events if event.get("value", {}).get("name") == "Kyle")
        assert [event["headers"]["operation"] for event in events if event["key"] == me] == ["upsert"]

        await tab.navigate("about:blank")
        await tab.navigate(board.url)
        await tab.wait_until("document.querySelector('.me')?.innerText.includes('Kyle')")


def test_one_enter_restarts_node_before_connector(example_dir: Path) -> None:
    base_port = free_base_port(1)
    with examples.launch_example(example_dir, {}, f"--base-port={base_port}") as (process, _):
        pids = [int(pid) for pid in re.findall(r"(?: pid|connector.*kill -9) (\d+)", "\n".join(process.stdout_lines))]
        assert len(pids) == 2
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        process.wait_line(".*no node is running")
        wait_for_exit(pids)
        process.write_stdin("\n")
        process.wait_line("kill the connector")
        with socket.socket() as probe:
            assert probe.connect_ex((LOOPBACK, base_port + 1)) == 0, "the node's gRPC port is closed"


async def test_failed_add_keeps_title_and_explains_cause(board: Board, tmp_path: Path) -> None:
    async with join_as("Kyle", board, tmp_path) as tab:
        await add_task(tab, "x" * 81)
        await tab.wait_until(ALERT)
        assert await tab.evaluate(TYPED_TITLE) == "x" * 81
        assert "1 to 80 characters" in await tab.evaluate(ALERT)

        with board.backend_killed():
            await add_task(tab, "Unsent")
            await tab.wait_until(f"{IS_RECONNECTING} && {ALERT}?.includes('unavailable')")
            await expect_titles(tab, TITLES)
        await tab.wait_until(f"!{IS_RECONNECTING} && !{ALERT}")
        assert await tab.evaluate(TYPED_TITLE) == "Unsent"


async def test_writes_on_dead_connection_roll_back_and_keep_every_title(board: Board, tmp_path: Path) -> None:
    unsaved = texts(".unsaved b")
    async with join_as("Kyle", board, tmp_path) as tab:
        with board.backend_frozen():
            for title in ("First", "Second", "Third"):
                await add_task(tab, title)
            await click(tab, 0, "[type=checkbox]")
            await click(tab, 1, ".remove")
            await expect_titles(tab, TITLES)
            await tab.wait_until(f"{IS_SETTLED} && !document.querySelector(':checked') && {ALERT}")
            await save_screenshot(tab, "presence-unsaved")
        await tab.wait_until(f"!{IS_RECONNECTING} && !{ALERT}")
        await expect(tab, f"[{TYPED_TITLE}, {unsaved}]", ["First", ["Second", "Third"]])

        await tab.evaluate("document.querySelector('.unsaved .discard').click()")
        await expect(tab, unsaved, ["Third"])
        await tab.evaluate("document.querySelector('.unsaved .retry').click()")
        await expect_titles(tab, [*TITLES, "Third"])
        await expect(tab, f"[{IS_SETTLED}, {TYPED_TITLE}, {unsaved}]", [True, "First", []])


async def test_add_that_takes_effect_after_its_timeout_is_not_listed_as_unsaved(board, tmp_path):
    unsaved = texts(".unsaved b")
    async with join_as("Kyle", board, tmp_path) as tab:
        with board.backend_frozen() as pid:
            for title in ("First", "Second"):
                await add_task(tab, title)
            await expect(tab, unsaved, ["Second"])
            os.kill(pid, signal.SIGCONT)
            # The backend handles both requests concurrently.
            await expect(tab, f"{texts('li .title')}.sort()", sorted([*TITLES, "First", "Second"]))
            await expect(tab, f"[{unsaved}, {TYPED_TITLE}, Boolean({ALERT})]", [[], "", False])


async def test_committed_task_stays_while_the_connector_is_down_for_long(board, tmp_path):
    async with join_as("Kyle", board, tmp_path) as tab:
        await tab.evaluate("""{
            const original = setTimeout
            window.timeoutCount = 0
            window.setTimeout = (callback, ms, ...rest) => ms === 300_000
                ? original(() => (timeoutCount++, callback()), 100)
                : original(callback, ms, ...rest)
        }""")
        with board.connector_killed():
            await add_task(tab, "Committed")
            await tab.wait_until("timeoutCount > 0")
            assert await tab.evaluate(texts("li .title")) == [*TITLES, "Committed"]
        await tab.wait_until(IS_SETTLED)
        await expect_titles(tab, [*TITLES, "Committed"])


async def test_ctrl_c_with_an_open_page_prints_no_error(example_dir: Path, tmp_path: Path) -> None:
    with examples.launch_example(example_dir, {}, f"--base-port={free_base_port(1)}") as (process, url):
        async with running_browser(tmp_path) as browser:
            tab = await browser.open_tab(url)
            await expect_titles(tab, TITLES)
            await tab.wait_until("document.querySelector('.agent')")
            errors = await asyncio.to_thread(examples.press_ctrl_c, process)
    assert not re.search("Traceback|ERROR", errors), errors


async def test_page_that_loads_while_proxy_has_no_route_recovers(board: Board, tmp_path: Path) -> None:
    proxy = """window.hasRoute = false
        const send = fetch
        window.fetch = async (...args) => hasRoute ? send(...args) : new Response("not found", { status: 404 })"""
    async with running_browser(tmp_path) as browser:
        tab = await browser.open_tab()
        await tab.call("Page.enable")
        await tab.call("Page.addScriptToEvaluateOnNewDocument", source=proxy)
        await tab.navigate(board.url)
        await tab.wait_until(f"document.body && {IS_RECONNECTING}")
        await tab.evaluate("hasRoute = true")
        await expect_titles(tab, TITLES)
        await tab.wait_until(f"!{IS_RECONNECTING}")


async def test_refuses_title_of_only_spaces(board: Board, tmp_path: Path) -> None:
    async with join_as("Kyle", board, tmp_path) as tab:
        await add_task(tab, "   ")
        assert await tab.evaluate(f"{ROWS}.length") == len(TITLES)
        assert await tab.evaluate("document.forms[0].elements.title.validity.patternMismatch")
    async with httpx.AsyncClient(base_url=board.url, headers={"authorization": "Bearer demo-acme"}) as http:
        assert (await http.post("/api/tasks/blank", json={"title": "   "})).status_code == 409


async def test_double_click_deletes_one_task(board: Board, tmp_path: Path) -> None:
    async with join_as("Kyle", board, tmp_path) as tab:
        box = await tab.evaluate("document.querySelector('.remove').getBoundingClientRect().toJSON()")
        pointer = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2, "button": "left"}
        for count in (1, 2):
            for kind in ("mousePressed", "mouseReleased"):
                await tab.call("Input.dispatchMouseEvent", type=kind, clickCount=count, **pointer)
            await tab.wait_until(f"{ROWS}.length < {len(TITLES)}")
        await add_task(tab, "Last")
        await expect_titles(tab, [*TITLES[1:], "Last"])


async def test_titles_stay_readable_on_narrow_screen(board: Board, tmp_path: Path) -> None:
    async with join_as("Kyle", board, tmp_path) as tab:
        await tab.call("Emulation.setDeviceMetricsOverride", width=360, height=640, deviceScaleFactor=1, mobile=False)
        await tab.wait_until("document.querySelector('.agent')")
        assert min(await tab.evaluate(f"{ROWS}.map((row) => row.querySelector('.title').offsetWidth)")) > 180
        assert await tab.evaluate("document.documentElement.scrollWidth") <= 360


def test_second_run_shows_rows_of_its_new_database(example_dir: Path, cluster: LocalCluster, tmp_path: Path) -> None:
    async def scenario(name: str, board: Board) -> None:
        async with join_as(name, board, tmp_path) as tab:
            board.psql("TRUNCATE tasks; INSERT INTO tasks (title) VALUES ('Temporary')")
            await expect_titles(tab, ["Temporary"])

    for name in ("First", "Second"):
        with running_board(example_dir, cluster) as board:
            asyncio.run(scenario(name, board))
