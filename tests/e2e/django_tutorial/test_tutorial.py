"""The tutorial under each process model, with real browsers, and with workers that die, pause and fail."""

import contextlib
import os
import shutil
import signal
import sys
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from durable_streams_client import AuthenticationError, PermissionDeniedError, sync
from durable_streams_client.testing import running_node
from tests.e2e.devtools import Browser, Tab, running_browser
from tests.e2e.django_tutorial.project import PASSWORD, ModelCalls, Project, User
from tests.support.process_models import CELERY_POOLS, GUNICORN_MODELS, running_celery, running_gunicorn, running_redis
from tests.support.server_process import LOOPBACK, ROOT, Process, clean_environment, wait_until

pytestmark = pytest.mark.nightly(part="django")

ANSWER = "This answer arrives slowly, and each viewer gets exactly one copy."
FIRST_WORD = "This"
STATE = "document.getElementById('state')?.textContent"
OUTPUT = "document.getElementById('output').textContent"
POOL_PROGRAM = """
import multiprocessing
import sys

import mysite
from runs import tasks


def work(path, prompt):
    tasks.run_agent(path, prompt)


if __name__ == "__main__":
    method, path, prompt = sys.argv[1:]
    tasks.client.stream(path).create(content_type="application/json")
    with multiprocessing.get_context(method).Pool(2) as pool:
        pool.starmap(work, [(path, prompt)] * 2, chunksize=1)
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Project]:
    clone = tmp_path_factory.mktemp("clone")
    shutil.copy(ROOT / "pyproject.toml", clone)  # The reader's project inherits the clone's pytest settings.
    folder = clone / "web"
    folder.mkdir()
    with running_redis(folder) as port, running_node(auth=True) as node:
        yield Project(folder, node, port)


@pytest.fixture(scope="module")
def site_url(project: Project) -> Iterator[str]:
    with running_gunicorn("mysite.wsgi", "threads-preload", project.folder, project.environment) as url:
        yield url


class Workers:
    """The Celery workers of a test, which all use one kind of pool."""

    def __init__(self, project: Project, pool: str, cleanup: contextlib.ExitStack) -> None:
        from redis import Redis  # Other tiers collect this module without the nightly dependencies.

        self._project = project
        self._pool = pool
        self._cleanup = cleanup
        self._redis = cleanup.enter_context(Redis(LOOPBACK, project.redis_port))
        self._redis.flushall()
        self._processes: list[Process] = []
        self._start()

    def replace_killed(self) -> None:
        """Have the task of a killed process delivered again. The prefork pool does that by itself."""
        if self._pool != "prefork":
            self.replace_paused()

    def replace_paused(self) -> None:
        """Have the task of a paused process delivered again, as if the visibility timeout had passed."""
        if self._pool != "prefork":
            self._start()
        (delivery,) = self._redis.zrange("unacked_index", 0, -1)
        self._redis.zadd("unacked_index", {delivery: 1})

    def count_log_lines(self, text: str) -> int:
        return sum(process.stderr.count(text) for process in self._processes)

    def _start(self) -> None:
        worker = running_celery("mysite", self._pool, self._project.folder, self._project.environment, uuid4().hex)
        process = self._cleanup.enter_context(worker)
        self._processes.append(process)


@contextlib.contextmanager
def running_workers(project: Project, pool: str) -> Iterator[Workers]:
    with contextlib.ExitStack() as cleanup:
        yield Workers(project, pool, cleanup)


@contextlib.contextmanager
def paused(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


async def click(tab: Tab, label: str, **fields: str) -> None:
    button = f"[...document.querySelectorAll('button')].find((button) => button.textContent === {label!r})"
    await tab.wait_until(button)
    for name, value in fields.items():
        await tab.evaluate(f"document.querySelector('[name={name}]').value = {value!r}")
    await tab.evaluate(f"{button}.click()")


async def log_in(browser: Browser, url: str, name: str) -> Tab:
    tab = await browser.open_tab(url)
    await click(tab, "Log in", username=name, password=PASSWORD)
    await tab.wait_until("document.querySelector('[name=prompt]')")
    return tab


class Viewers:
    """The tabs of Alice and Bob. They use different host names for the site, so that they have separate cookies."""

    def __init__(self, browser: Browser, alice: Tab, bob: Tab) -> None:
        self.browser = browser
        self.alice = alice
        self.bob = bob

    async def start_run(self, calls: ModelCalls) -> None:
        await self.alice.navigate(await self.alice.evaluate("location.origin"))
        await click(self.alice, "Start", prompt=calls.prompt, guest="bob")
        await self.alice.wait_until(STATE)
        path = await self.alice.evaluate("location.pathname")
        await self.bob.navigate(await self.bob.evaluate("location.origin") + path)
        await self.expect("running, attempt 1", FIRST_WORD)

    async def expect(self, state: str, output: str) -> None:
        for tab in (self.alice, self.bob):
            await expect(tab, state, output)


async def expect(tab: Tab, state: str, output: str) -> None:
    await tab.wait_until(f"{STATE} === {state!r} && {OUTPUT} === {output!r}")


@contextlib.asynccontextmanager
async def open_viewers(site_url: str, folder: Path) -> AsyncIterator[Viewers]:
    async with running_browser(folder) as browser:
        alice = await log_in(browser, site_url, "alice")
        bob = await log_in(browser, site_url.replace(LOOPBACK, "localhost"), "bob")
        yield Viewers(browser, alice, bob)


def read_final_state(client: sync.Client, run: str) -> tuple[str, str]:
    *_, state = client.stream(run).follow_job()
    return state.status, "".join(state.messages)


async def check_retries(viewers: Viewers, workers: Workers, calls: ModelCalls) -> None:
    await viewers.start_run(calls)
    os.kill(calls.wait_for_call(1), signal.SIGKILL)
    workers.replace_killed()
    await viewers.expect("running, attempt 2", FIRST_WORD)

    with paused(calls.wait_for_call(2)):
        await viewers.expect("interrupted, attempt 2", FIRST_WORD)
        workers.replace_paused()
        await viewers.expect("running, attempt 3", FIRST_WORD)
    calls.wait_for_cancellation()
    wait_until(lambda: workers.count_log_lines(" succeeded in ") == 1, "the fenced task did not end")

    calls.send("fail")
    await viewers.expect("running, attempt 4", FIRST_WORD)
    calls.wait_for_call(4)
    calls.send("finish")
    await viewers.expect("completed, attempt 4", ANSWER)
    assert workers.count_log_lines(" retry: ") == 1


async def check_cancellation(viewers: Viewers, calls: ModelCalls) -> None:
    await viewers.start_run(calls)
    calls.wait_for_call(1)
    clicked_at_s = time.monotonic()
    await click(viewers.bob, "Cancel")
    print(f"the model call stopped {calls.wait_for_cancellation() - clicked_at_s:.2f} s after the click")
    await viewers.expect("cancelled, attempt 1", FIRST_WORD)


async def check_logout(viewers: Viewers, calls: ModelCalls) -> None:
    await viewers.start_run(calls)
    other_tab = await viewers.browser.open_tab(await viewers.alice.evaluate("location.href"))
    await expect(other_tab, "running, attempt 1", FIRST_WORD)
    await click(viewers.alice, "Log out")
    await other_tab.wait_until(f"{STATE}.startsWith('error')")
    calls.send("finish")
    await expect(viewers.bob, "completed, attempt 1", ANSWER)
    assert await other_tab.evaluate(OUTPUT) == FIRST_WORD


@pytest.mark.parametrize("pool", CELERY_POOLS)
async def test_browsers_follow_retries_cancellation_and_logout(
    pool: str, project: Project, site_url: str, tmp_path: Path
) -> None:
    with running_workers(project, pool) as workers:
        async with open_viewers(site_url, tmp_path) as viewers:
            await check_retries(viewers, workers, ModelCalls(project))
            await check_cancellation(viewers, ModelCalls(project))
            await check_logout(viewers, ModelCalls(project))


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_later_delivery_fences_earlier_one_under_multiprocessing(method: str, project: Project) -> None:
    (project.folder / "pool.py").write_text(POOL_PROGRAM)
    calls = ModelCalls(project)
    run = f"runs/{method}"
    command = [sys.executable, "pool.py", method, run, calls.prompt]
    pool = Process(command, clean_environment() | project.environment, project.folder, project.folder / "pool.log")
    with sync.Client(project.node.url, token=project.node.mint()) as client:
        try:
            calls.wait_for_call(1)
            assert any(state.attempt == 2 for state in client.stream(run).follow_job())
        finally:
            calls.send("finish")
        assert pool.wait() == 0, pool.stderr
        assert read_final_state(client, run) == ("completed", ANSWER)


@pytest.fixture(scope="class")
def shared_workers(project: Project) -> Iterator[Workers]:
    """Run a worker for one class of tests. If it ran longer, it would take the tasks of other tests."""
    with running_workers(project, "prefork") as workers:
        yield workers


@pytest.mark.usefixtures("shared_workers")
class TestWebServer:
    @pytest.mark.parametrize("model", GUNICORN_MODELS)
    def test_only_members_who_are_logged_in_access_a_run(self, model: str, project: Project) -> None:
        config = "import gevent.monkey\ngevent.monkey.patch_all()\n" if model == "gevent-preload" else ""
        with running_gunicorn("mysite.wsgi", model, project.folder, project.environment, config) as url:
            alice = User(url, "alice")
            bob = User(url, "bob")
            carol = User(url, "carol")
            calls = ModelCalls(project)
            run = alice.start_run(calls, guest="bob")
            calls.wait_for_call(1)

            assert carol.request("GET", f"/{run}/").status_code == 404
            assert carol.post(f"/{run}/cancel").status_code == 404
            assert carol.fetch_token(run) is None
            own_calls = ModelCalls(project)
            own_run = carol.start_run(own_calls)
            with sync.Client(project.node.url, token=carol.fetch_token(own_run)) as client:
                for forbidden in (client.stream(run).read_all, client.stream(run).close):
                    with pytest.raises(PermissionDeniedError):
                        forbidden()
                own_calls.wait_for_call(1)
                assert carol.post(f"/{own_run}/cancel").is_redirect
                own_calls.wait_for_cancellation()
                assert read_final_state(client, own_run)[0] == "cancelled"

            with sync.Client(project.node.url, token=alice.fetch_token(run)) as client:
                states = client.stream(run).follow_job()
                next(states)
                assert alice.post("/accounts/logout/").is_redirect
                with pytest.raises(AuthenticationError):
                    list(states)
            assert alice.fetch_token(run) is None

            calls.send("finish")
            with sync.Client(project.node.url, token=bob.fetch_token(run)) as client:
                assert read_final_state(client, run) == ("completed", ANSWER)
