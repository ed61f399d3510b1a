"""Jobs that run commands, on two shards behind a gateway, with authentication and the documented scopes."""

import asyncio
import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock
from uuid import uuid4

import pytest

from durable_streams_client import Client as AsyncClient
from durable_streams_client import JobEndedError, JobInfo, LogUpdate, Page, tokens
from durable_streams_client.sync import Client
from tests.support import npm
from tests.support.cluster_process import LocalCluster, running_cluster
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import Server, running

pytestmark = pytest.mark.nightly(part="e2e")

KEY = "k" * 64
LINE = b"%07d \xc3\xa9\xff" + b"x" * 88 + b"\n"
Deployment = tuple[LocalCluster, Server]


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    folder = tmp_path_factory.mktemp("jobs")
    auth_file = folder / "auth.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n')
    with (
        running_cluster(1, folder, shards=2, auth_file=str(auth_file)) as cluster,
        running(GatewayServer(folder / "gateway", cluster.targets, ["--auth-file", str(auth_file)])) as gateway,
    ):
        yield cluster, gateway


@pytest.fixture(params=["grpc", "gateway"])
def target(request: pytest.FixtureRequest, deployment: Deployment) -> str:
    cluster, gateway = deployment
    return cluster.targets[0] if request.param == "grpc" else gateway.url


def print_lines(count: int) -> list[str]:
    return [sys.executable, "-c", f"import sys; sys.stdout.buffer.writelines({LINE!r} % n for n in range({count}))"]


def lines_between(start: int, end: int) -> bytes:
    return b"".join(LINE % number for number in range(start, end))


async def open_log(target: str, token: str, path: str) -> tuple[LogUpdate, int]:
    """Return the only update of a finished job's log, and the size of the pages that were read for it."""
    pages: list[Page] = []
    async with AsyncClient(target, token=token) as client:
        read = client.session.transport.read

        async def record(*arguments: Any) -> Page:
            pages.append(await read(*arguments))
            return pages[-1]

        with mock.patch.object(client.session.transport, "read", record):
            (update,) = [update async for update in client.stream(path).follow_log()]
    return update, sum(len(page.data) for page in pages)


def test_late_viewer_fetches_only_the_end_of_a_large_log(deployment: Deployment) -> None:
    cluster, gateway = deployment
    count = 1_000_000
    with Client(cluster.targets[0], token=tokens.mint(KEY, all="large/")) as client:
        job = client.stream("large/1", content_type="application/json")
        job.create()
        with job.attempt() as attempt:
            attempt.run_process(print_lines(count))
    token = tokens.mint(KEY, read="large/", list="large/")
    last_lines = lines_between(count - 200, count)

    for target in (cluster.targets[0], gateway.url):
        update, fetched_bytes = asyncio.run(open_log(target, token, "large/1"))
        assert (update.status, update.data) == ("completed", last_lines)
        assert 0 < fetched_bytes < 200_000

    script = Path(__file__).with_name("job_log_viewer.mjs")
    page = json.loads(npm.run_script(script, [gateway.stream(""), token, "large/1"]))
    assert 0 < page.pop("fetchedBytes") < 200_000
    assert page == {
        "status": "completed",
        "text": last_lines.decode(errors="replace"),
        "earlier": lines_between(count - 2200, count - 200).decode(errors="replace"),
        "job": {"status": "completed", "attempt": 1, "reason": None},
        "wholeBytes": 100_000_000,
    }

    command = [sys.executable, "-m", "durable_streams_client.cli", "logs", "large/1", "-n", "200"]
    environment = {"DURABLE_STREAMS_TARGET": gateway.url, "DURABLE_STREAMS_TOKEN": token}
    printed = subprocess.run(command, env=environment, capture_output=True, check=True)
    assert (printed.stdout, printed.stderr) == (last_lines, b"attempt 1, completed\n")


def test_dashboard_follows_retry_and_cancellation_of_a_quiet_command(target: str) -> None:
    prefix = f"{uuid4().hex}/"
    with Client(target, token=tokens.mint(KEY, all=prefix)) as client, ThreadPoolExecutor() as pool:
        job = client.stream(f"{prefix}1", content_type="application/json")
        job.create()
        dashboard = client.follow_newest(prefix)

        def wait_for(expected: JobInfo) -> None:
            assert any(rows[0].job == expected for rows in dashboard)

        def work(script: str) -> None:
            with job.attempt() as attempt:
                attempt.run_process(["sh", "-c", script])

        wait_for(JobInfo())
        with contextlib.suppress(subprocess.CalledProcessError):
            work("echo first; exit 3")
        wait_for(JobInfo("interrupted", 1, "exit status 3"))
        worker = pool.submit(work, "printf second; sleep 600")
        wait_for(JobInfo("running", 2))
        assert next(update.text for update in job.follow_log() if update.text) == "second"
        job.close()
        wait_for(JobInfo("cancelled", 2, "stream closed"))
        with pytest.raises(JobEndedError):
            worker.result()
