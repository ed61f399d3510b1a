"""Attempts of a LangGraph job in worker processes, on a node with authentication and with the documented scopes."""

import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from uuid import uuid4

import pytest

from durable_streams_client import tokens
from durable_streams_client.sync import Client
from tests.support import npm
from tests.support.server_process import LOOPBACK, ROOT, Process, Server, clean_environment, running_server

pytestmark = pytest.mark.nightly(part="e2e")

KEY = "k" * 64
DIGITS = "0123456789"


class Job:
    """A new job, its workers and its viewers."""

    def __init__(self, server: Server, target: str, folder: Path, cleanup: contextlib.ExitStack) -> None:
        self._target = target
        self._folder = folder
        self._cleanup = cleanup
        self._path = f"jobs/{uuid4().hex}"
        client = cleanup.enter_context(Client(target, token=tokens.mint(KEY, all="jobs/")))
        self.stream = client.stream(self._path, content_type="application/json")
        self.stream.create()
        arguments = [server.stream(""), tokens.mint(KEY, read=self._path), self._path]
        pool = cleanup.enter_context(ThreadPoolExecutor())
        self._page = pool.submit(npm.run_script, Path(__file__).with_name("job_viewer.mjs"), arguments)
        cleanup.callback(self.stream.close)

    def start_worker(self, silent_after: int) -> Process:
        """Start a worker, and wait until readers have its first ``silent_after`` tokens."""
        token = tokens.mint(KEY, read=self._path, append=self._path, all="langgraph/")
        command = [sys.executable, "-m", "tests.e2e.job_worker", self._target, token, self._path, str(silent_after)]
        worker = Process(command, clean_environment(), ROOT, self._folder / f"{uuid4().hex}.log")
        self._cleanup.callback(worker.kill)
        # LangChain ends an answer with an empty chunk, which can arrive in the same page as the last token.
        assert any(len(state.messages) >= silent_after for state in self.stream.follow_job()), worker.stderr
        return worker

    def assert_viewers_show(self, expected: str) -> None:
        *_, state = self.stream.follow_job()
        assert f"{state.status} {state.attempt} {''.join(state.messages)}" == expected
        assert self._page.result().strip() == expected


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    auth_file = tmp_path_factory.mktemp("auth") / "auth.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n')
    with running_server("--in-memory", "--auth-file", str(auth_file)) as node:
        yield node


@pytest.fixture(params=["grpc", "http"])
def job(request: pytest.FixtureRequest, server: Server, tmp_path: Path) -> Iterator[Job]:
    target = server.url if request.param == "http" else f"{LOOPBACK}:{server.ports['grpc']}"
    with contextlib.ExitStack() as cleanup:
        yield Job(server, target, tmp_path, cleanup)


def test_viewers_get_one_copy_after_killed_and_paused_workers(job: Job) -> None:
    job.start_worker(silent_after=1).kill()
    early_zombie = job.start_worker(silent_after=2)
    os.kill(early_zombie.pid, signal.SIGSTOP)
    late_zombie = job.start_worker(silent_after=3)
    os.kill(early_zombie.pid, signal.SIGCONT)
    assert early_zombie.wait() == 0
    assert early_zombie.stdout_lines == ["model cancelled", "AttemptFencedError"]

    os.kill(late_zombie.pid, signal.SIGSTOP)
    assert job.start_worker(silent_after=len(DIGITS)).wait() == 0
    os.kill(late_zombie.pid, signal.SIGCONT)
    assert late_zombie.wait() == 0
    assert late_zombie.stdout_lines in (["model cancelled", "JobEndedError"], ["model cancelled", "AttemptFencedError"])
    job.assert_viewers_show(f"completed 4 {DIGITS}")


def test_retry_stops_a_hung_worker(job: Job) -> None:
    hung = job.start_worker(silent_after=1)
    retry = job.start_worker(silent_after=2)
    assert hung.wait() == 0
    assert hung.stdout_lines == ["model cancelled", "AttemptFencedError"]
    assert retry.running


def test_closing_the_stream_cancels_a_silent_model_call(job: Job) -> None:
    worker = job.start_worker(silent_after=2)
    job.stream.close()
    assert worker.wait() == 0
    assert worker.stdout_lines == ["model cancelled", "JobEndedError"]
    job.assert_viewers_show("cancelled 1 01")
