"""No client mistakes a new stream for the one that it knew, however the stream was replaced.

The readers are suspended during each event, and the new stream gets appends of the same sizes as the old one. A client
process prints JSON lines: first the names of its ``clients``, and then each ``keys`` that one shows, or its ``error``.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from durable_streams_client import BadRequestError, RetentionGoneError, SequenceGapError
from durable_streams_client.sync import Client
from tests.support import npm
from tests.support.cluster_process import free_base_port
from tests.support.server_process import LOOPBACK, ROOT, Process, clean_environment, wait_until

pytestmark = pytest.mark.integration

CLI = [sys.executable, "-m", "durable_streams_client.cli"]
OLD_KEYS = ["old-1", "old-2", "old-3", "old-4"]
"""The event appends the first key, and each of the three producers appends another."""
NEW_KEYS = ["new-1", "new-2", "new-3", "new-4", "new-5"]
CLEAR_ERROR = re.compile("404|410|StreamNotFoundError|RetentionGoneError|BadRequestError: .*deployment")
TTL_S = 20


def build_upsert(key: str) -> dict[str, object]:
    return {"type": "row", "key": key, "value": {"id": key}, "headers": {"operation": "upsert"}}


class Deployment:
    """The servers that follow each other on the same ports."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        self._stack = stack
        self._port = free_base_port(3, shards=2)
        self.target = f"{LOOPBACK}:{self._port + 1}"
        self.root = f"http://{LOOPBACK}:{self._port}/v1/stream/"
        self._http = stack.enter_context(httpx.Client(timeout=60, headers={"Connection": "close"}))

    def start(self, *arguments: str) -> None:
        command = [*CLI, *arguments, "--base-port", str(self._port)]
        self._process = Process(command, clean_environment(), self.folder, self.folder / "server.log")
        self._stack.callback(self._process.kill)
        self._process.wait_ready()

    def serve(self, data_dir: str, *arguments: str) -> None:
        self.start("serve", "--node", "n1", "--data-dir", data_dir, *arguments)

    def stop(self) -> None:
        assert self._process.terminate() == 0

    def admin(self, *arguments: str, check: bool = True) -> str:
        env = clean_environment() | {"DURABLE_STREAMS_TARGET": self.target}
        command = [*CLI, "admin", *arguments]
        result = subprocess.run(command, env=env, cwd=self.folder, capture_output=True, text=True, check=False)
        assert result.returncode == 0 or not check, result.stderr
        return result.stdout

    def request(self, method: str, body: object = None, headers: dict[str, str] | None = None) -> httpx.Response:
        return self._http.request(method, f"{self.root}app/rows", json=body, headers=headers)

    def fill(self, keys: list[str], headers: dict[str, str] | None = None) -> None:
        assert self.request("PUT", [], headers).status_code == 201
        for key in keys:
            self.request("POST", build_upsert(key)).raise_for_status()


# Each event creates the old stream, yields while the clients read it, and then removes it. It always stops the server,
# so that no client learns of the removal through an open connection.


def deletion(deployment: Deployment) -> Iterator[None]:
    deployment.serve("data")
    deployment.fill(OLD_KEYS[:1])
    yield
    deployment.stop()
    deployment.serve("data")
    deployment.request("DELETE").raise_for_status()


def expiry(deployment: Deployment) -> Iterator[None]:
    deployment.serve("data")
    deployment.fill(OLD_KEYS[:1], {"Stream-TTL": str(TTL_S)})
    yield
    deployment.stop()
    deployment.serve("data")
    wait_until(lambda: deployment.request("HEAD").status_code == 404, "the stream has not expired")


def wipe(deployment: Deployment) -> Iterator[None]:
    deployment.serve("data")
    deployment.fill(OLD_KEYS[:1])
    yield
    deployment.stop()
    deployment.serve("empty")


def restore(deployment: Deployment) -> Iterator[None]:
    deployment.serve("data")
    deployment.admin("backup", "create", "backups")
    deployment.fill(OLD_KEYS[:1])
    yield
    deployment.stop()
    deployment.admin("restore", "backups", "restored", "--node", "n1")
    deployment.serve("restored")


def unsafe_recovery(deployment: Deployment) -> Iterator[None]:
    deployment.start("cluster", "up", "--data-dir", "data")
    deployment.stop()
    shutil.copytree(deployment.folder / "data" / "n1", deployment.folder / "lagging")
    deployment.start("cluster", "up", "--data-dir", "data")
    deployment.fill(OLD_KEYS[:1])
    yield
    deployment.stop()
    cluster_id = re.findall(r"c-[0-9a-f]{16}", deployment.admin("recover", "lagging", check=False))[0]
    deployment.admin("recover", "lagging", "--unsafe", "--yes", cluster_id)
    deployment.serve("lagging")


def split(deployment: Deployment) -> Iterator[None]:
    deployment.serve("data")
    deployment.fill(OLD_KEYS[:1])
    stream_id = deployment.request("HEAD").headers["Stream-Id"]
    yield
    deployment.admin("backup", "create", "backups", "--final")
    deployment.admin("restore", "backups", "split", "--split-into", "2", "--node", "n1")
    deployment.stop()
    deployment.serve("split", "--shards", "2")
    deployment.admin("read-only", "off")
    assert deployment.request("HEAD").headers["Stream-Id"] == stream_id
    deployment.request("DELETE").raise_for_status()


def start_clients(deployment: Deployment, stack: ExitStack) -> dict[Process, list[str]]:
    """Start the client processes, and return the names of the clients in each."""
    workspace = stack.enter_context(npm.workspace(Path(__file__).parent / "identity" / "clients.mjs"))
    command = [*npm.commands()[0], "clients.mjs", deployment.root]
    javascript = Process(command, npm.environment(), workspace, deployment.folder / "javascript.log")
    stack.callback(javascript.kill)
    command = [sys.executable, "-m", "tests.interop.identity.clients", deployment.target, deployment.root]
    python = Process(command, clean_environment(), ROOT, deployment.folder / "python.log")
    stack.callback(python.kill)
    return {process: json.loads(process.wait_line(r"\{"))["clients"] for process in (javascript, python)}


def check_official_producer(deployment: Deployment, stack: ExitStack, stream_id: str, key: str) -> Iterator[None]:
    """Append a key, yield during the event, and assert that the next append fails."""
    workspace = stack.enter_context(npm.workspace(Path(__file__).parent / "identity" / "producer.mjs"))
    message = json.dumps(build_upsert(key), separators=(",", ":"))
    command = [*npm.commands()[0], "producer.mjs", f"{deployment.root}app/rows", stream_id, message]
    process = Process(command, npm.environment(), workspace, deployment.folder / "producer.log")
    stack.callback(process.kill)
    assert process.wait_line("result").strip() == "result: stored"
    yield
    os.kill(process.pid, signal.SIGUSR2)
    assert process.wait_line("result").strip() == "result: 404"


def check_sdk_producer(target: str, stack: ExitStack, key: str) -> Iterator[None]:
    """Append a key, yield during the event, and assert that the next append fails."""
    client = stack.enter_context(Client(target))
    producer = client.stream("app/rows", content_type="application/json").producer()
    producer.append(build_upsert(key))
    producer.flush()
    yield
    producer.append(build_upsert(key))
    with pytest.raises((SequenceGapError, BadRequestError)):
        producer.flush()


def wait_for_keys(process: Process, clients: list[str], expected: list[str]) -> dict[str, str]:
    """Wait until each client shows the keys or has failed, and return the errors. No client may mix the streams."""
    errors = {}
    pending = set(clients)
    while pending:
        report = json.loads(process.wait_line(r"\{"))
        keys = report.get("keys", [])
        assert keys in (OLD_KEYS[: len(keys)], NEW_KEYS[: len(keys)]), report
        if "error" in report:
            errors[report["client"]] = report["error"]
        if "error" in report or keys == expected:
            pending.discard(report["client"])
    return errors


SLOW_EVENTS = [deletion, expiry, restore, unsafe_recovery, split]


@pytest.mark.parametrize(
    "event", [wipe, *(pytest.param(event, marks=pytest.mark.nightly(part="interop")) for event in SLOW_EVENTS)]
)
def test_clients_show_new_stream_or_fail(event: Callable[[Deployment], Iterator[None]], tmp_path: Path) -> None:
    with ExitStack() as stack:
        deployment = Deployment(tmp_path, stack)
        steps = event(deployment)
        next(steps)
        old = deployment.request("HEAD").headers
        producers = [
            check_official_producer(deployment, stack, old["Stream-Id"], OLD_KEYS[1]),
            check_sdk_producer(deployment.target, stack, OLD_KEYS[2]),
            check_sdk_producer(deployment.root, stack, OLD_KEYS[3]),
        ]
        for producer in producers:
            next(producer)
        processes = start_clients(deployment, stack)
        for process, clients in processes.items():
            assert wait_for_keys(process, clients, OLD_KEYS) == {}
            os.kill(process.pid, signal.SIGSTOP)

        next(steps, None)
        deployment.fill(NEW_KEYS)

        tail = deployment.request("HEAD").headers["Stream-Next-Offset"]
        for producer in producers:
            next(producer, None)
        assert deployment.request("HEAD").headers["Stream-Next-Offset"] == tail
        assert deployment.request("POST", {}, {"Stream-Expected-Id": old["Stream-Id"]}).status_code == 404
        # A running SDK client refuses another deployment, but a new one has only its saved offset.
        with Client(deployment.target) as client, pytest.raises(RetentionGoneError):
            client.stream("app/rows").read(old["Stream-Next-Offset"])
        for process, clients in processes.items():
            os.kill(process.pid, signal.SIGCONT)
            errors = wait_for_keys(process, clients, NEW_KEYS)
            assert all(map(CLEAR_ERROR.match, errors.values())), errors
