"""A module-level client under gunicorn, Celery, multiprocessing and gevent."""

import contextlib
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from uuid import uuid4

import httpx
import pytest

from durable_streams_client import sync
from durable_streams_client.testing import RunningNode, running_node
from tests.support.process_models import CELERY_POOLS, GUNICORN_MODELS, create_broker, running_celery, running_gunicorn
from tests.support.server_process import wait_until

pytestmark = pytest.mark.nightly(part="e2e")

HERE = Path(__file__).parent
REQUESTS = 8
TIMEOUT_S = 90


@pytest.fixture(scope="module")
def node() -> Iterator[RunningNode]:
    with running_node() as running:
        yield running


@pytest.fixture
def stream(node: RunningNode) -> Iterator[sync.Stream]:
    with sync.Client(node.url) as client:
        stream = client.stream(uuid4().hex)
        stream.create(content_type="application/json")
        yield stream


@pytest.fixture
def environment(node: RunningNode, stream: sync.Stream, tmp_path: Path) -> dict[str, str]:
    """Install the application in ``tmp_path``, and return its environment variables."""
    shutil.copy(HERE / "app.py", tmp_path)
    return {"TARGET": node.url, "STREAM": stream.path, **create_broker(tmp_path)}


def send_requests(url: str) -> None:
    with httpx.Client(timeout=TIMEOUT_S, trust_env=False) as http, ThreadPoolExecutor(REQUESTS) as executor:
        for response in executor.map(http.get, [f"{url}/{number}" for number in range(REQUESTS)]):
            response.raise_for_status()


@pytest.mark.parametrize("model", GUNICORN_MODELS)
def test_gunicorn(model: str, stream: sync.Stream, environment: dict[str, str], tmp_path: Path) -> None:
    with running_gunicorn("app:application", model, tmp_path, environment) as url:
        send_requests(url)
    assert sorted(stream.read_all().json()) == list(range(REQUESTS))


@pytest.mark.parametrize("pool", CELERY_POOLS)
def test_celery(pool: str, stream: sync.Stream, environment: dict[str, str], tmp_path: Path) -> None:
    from celery import Celery  # Other tiers collect this module without the nightly dependencies.

    with contextlib.chdir(tmp_path), Celery(broker=environment["CELERY_BROKER_URL"]) as celery:
        for number in range(REQUESTS):
            celery.send_task("write", [number])
    with running_celery("app:celery", pool, tmp_path, environment) as worker:
        wait_until(lambda: worker.stderr.count(" succeeded in ") == REQUESTS, lambda: worker.stderr)
    assert sorted(stream.read_all().json()) == list(range(REQUESTS))


@pytest.mark.parametrize(
    ("program", "appends"),
    [
        ("pool fork", 6),
        ("pool forkserver", 6),
        ("pool spawn", 6),
        ("inherited_objects", 5),
        ("asyncio_client", 3),
        ("fork_during_calls", 10),
        ("grpc_unused_in_parent", 3),
        ("grpc_used_in_parent open", 3),
        ("grpc_used_in_parent closed", 3),
        ("greenlets before-import", 31),
        ("greenlets after-construction", 31),
        ("greenlets after-use", 31),
        ("interrupt_greenlet timeout", 0),
        ("interrupt_greenlet kill", 0),
        ("patch_while_idle", 2),
        ("patch_while_busy", 1),
    ],
)
def test_program(program: str, appends: int, node: RunningNode, stream: sync.Stream) -> None:
    name, *arguments = program.split()
    command = [sys.executable, str(HERE / "programs.py"), name, node.target, node.url, stream.path, *arguments]
    process = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert process.returncode == 0, process.stderr
    # With any thread from before the patch, gevent itself reports errors when the thread ends, and after a fork.
    ignored = r"Exception ignored (?!in thread started by|in atfork callback .*gevent\.threading)"
    assert not re.search(ignored, process.stderr), process.stderr
    assert sorted(stream.read_all().json()) == list(range(appends))
