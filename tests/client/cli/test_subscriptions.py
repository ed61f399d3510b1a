"""Tests for ``durable-streams sub``, against a real node."""

import json
import os
import re
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

import pytest

from durable_streams_client.cli import main
from durable_streams_client.subscriptions.subscription import Subscription
from durable_streams_client.types import Backlog, SubscriptionInfo
from durable_streams_cluster.config.environment import CLIENT_ENV
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Config
from tests.support.server_process import LOOPBACK, Server

pytestmark = pytest.mark.integration

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture(params=["grpc", "http"])
def run(
    request: pytest.FixtureRequest, server: Server, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> Run:
    scheme = "http://" if request.param == "http" else ""
    monkeypatch.setenv("DURABLE_STREAMS_TARGET", f"{scheme}{LOOPBACK}:{server.ports[request.param]}")

    def command(*argv: str) -> tuple[int, str, str]:
        code = main.main(argv)
        return code, *capfd.readouterr()

    return command


def test_worker_runs_command_for_each_item(run: Run, tmp_path: Path) -> None:
    name = uuid4().hex
    assert run("sub", "create", name, f"{name}/*", "--lease", "5s")[:2] == (
        0,
        f"{name}: active, idle; delivery: wake stream wakes/{name}\nno linked streams\n",
    )
    run("append", f"{name}/a", "--create", "one\n")
    run("create", f"{name}/b", "--json")
    run("append", f"{name}/b", "--json", '{"n": 1}')
    run("append", f"{name}/b", "--json", '{"n": 2}')
    assert any(name in row and " pending " in row for row in run("sub", "list")[1].splitlines())
    output_file = tmp_path / "found"
    script = f'echo "$DURABLE_STREAMS_PATH" >> {output_file}; cat >> {output_file}'
    assert run("sub", "work", name, "--idle", "100ms", "--", "sh", "-c", script) == (0, "", "")
    received = output_file.read_text()
    assert f"{name}/a\none\n" in received
    assert f'{name}/b\n{{"n": 1}}\n{name}/b\n{{"n": 2}}\n' in received
    run("append", f"{name}/b", "--json", "3")
    assert "cannot run './typo'" in run("sub", "work", name, "--", "./typo")[2]
    assert run("sub", "work", name, "--idle", "100ms", "--max-attempts", "1", "--", "false")[0] == 0
    assert "has no failing message" in run("sub", "skip", name, f"{name}/b")[2]
    assert run("sub", "replay", name, f"{name}/b") == (0, "replayed messages: 1\n", "")
    retried = run("sub", "work", "--wake-stream", f"wakes/{name}", "--idle", "1s")
    assert retried == (0, "3\n", ""), "the failed item was replayed"
    details = run("sub", "show", name)[1]
    assert f"{name}/a" in details
    assert ", idle; " in details


def test_command_gets_its_attempt_in_variables_that_configure_nothing(run: Run) -> None:
    name = uuid4().hex
    run("sub", "create", name, f"{name}/*")
    run("append", f"{name}/a", "--create", "one")
    options = ("--idle", "100ms", "--max-attempts", "2", "--retry-delay", "10ms")
    output = run("sub", "work", name, *options, "--", "sh", "-c", "env | grep ^DURABLE_STREAMS_; false")[1]
    variables = [line.split("=", 1) for line in output.splitlines()]
    assert [value for key, value in variables if key == "DURABLE_STREAMS_ATTEMPT"] == ["1", "2"]
    assert [value for key, value in variables if key == "DURABLE_STREAMS_MAX_ATTEMPTS"] == ["2", "2"]
    added = {key for key, _ in variables} - set(os.environ)
    settings = Config.settings() | GatewayConfig.settings()
    assert added.isdisjoint([*CLIENT_ENV, *(setting.env for setting in settings.values())])


@pytest.mark.parametrize("signal_name", ["TERM", "HUP"])
def test_signal_terminates_command_and_releases_its_item(run: Run, signal_name: str) -> None:
    name = uuid4().hex
    run("sub", "create", name, f"{name}/*")
    run("append", f"{name}/a", "--create", "one")
    # The command signals the worker, and sends a SIGHUP while the worker is stopping.
    script = f"""
        trap 'kill -HUP {os.getpid()}; echo stopped; exit' {signal_name}
        cat > /dev/null
        kill -{signal_name} {os.getpid()}
        while kill -0 {os.getpid()}; do sleep 0.01; done 2> /dev/null
    """
    assert run("sub", "work", name, "--", "sh", "-c", script)[:2] == (130, "stopped\n")
    details = json.loads(run("sub", "show", name, "-o", "json")[1])
    assert (details["holder"], details["pending"]) == (None, True)
    assert details["streams"][0]["checkpoint"]["failures"] == 0


def test_creates_and_shares_subscriptions_and_shows_their_workers(run: Run) -> None:
    name = uuid4().hex
    assert ": active, shared, 0 busy worker(s);" in run("sub", "create", f"{name}-new", f"{name}/*", "--shared")[1]
    assert "shared" not in run("sub", "create", name, f"{name}/*")[1]
    run("append", f"{name}/a", "--create", "one")
    assert run("sub", "share", name) == (0, "", "")
    show = (sys.executable, "-m", "durable_streams_client.cli", "sub", "show", name)
    summary, _, worker, *_ = run("sub", "work", name, "--idle", "10ms", "--", *show)[1].splitlines()
    assert summary.startswith(f"{name}: active, shared, 1 busy worker(s);")
    assert re.fullmatch(rf"worker \S+: {name}/a", worker)
    assert run("sub", "share", f"{name}-missing")[0] == 3


def test_link_unlink_show_and_delete(run: Run) -> None:
    name = uuid4().hex
    assert run("sub", "create", name, "--stream", f"{name}-1", "--webhook", "https://worker.test/")[0] == 0
    assert run("sub", "link", name, f"{name}-2", f"{name}-3") == (0, "", "")
    assert run("sub", "unlink", name, f"{name}-1") == (0, "", "")
    details = json.loads(run("sub", "show", name, "-o", "json")[1])
    assert [stream["path"] for stream in details["streams"]] == [f"{name}-2", f"{name}-3"]
    assert (details["webhook"], details["lease_s"]) == ("https://worker.test/", 30)
    assert name in [subscription["id"] for subscription in json.loads(run("sub", "list", "-o", "json")[1])]
    assert run("sub", "delete", name) == (0, "", "")
    code, _, err = run("sub", "show", name)
    assert (code, err) == (3, f"durable-streams: error: subscription '{name}' does not exist\n")


def test_tables_put_the_largest_backlog_first(run: Run) -> None:
    name = uuid4().hex
    run("sub", "create", f"{name}-1", f"{name}/a")
    run("sub", "create", f"{name}-2", f"{name}/*")
    run("append", f"{name}/a", "--create", "x" * 9)
    run("append", f"{name}/b", "--create", "x" * 777)
    _, backlog, _, *streams = run("sub", "show", f"{name}-2")[1].splitlines()
    assert re.fullmatch(r"backlog bytes: 786; lagging streams: 2; longest wait: \d+s", backlog)
    assert [row.split()[:2] for row in streams] == [[f"{name}/b", "777"], [f"{name}/a", "9"]]
    assert [row.split()[:5] for row in run("sub", "list")[1].splitlines() if name in row] == [
        [f"{name}-2", "active", "pending", "786", "2"],
        [f"{name}-1", "active", "pending", "9", "1"],
    ]


def test_show_names_a_lagging_stream_beyond_the_cut(run: Run) -> None:
    name = uuid4().hex
    run("sub", "create", name, f"{name}/*")
    for batch in range(10):
        run("sub", "link", name, *(f"{name}/{batch}-{number}" for number in range(1000)))
    run("append", f"{name}/last", "--create", "x" * 777)
    _, _, note, _, first, *others = run("sub", "show", name)[1].splitlines()
    run("sub", "delete", name)
    assert note == "the list is cut at 10000 streams, and keeps those that fail or lag most"
    assert first.split()[:2] == [f"{name}/last", "777"]
    assert len(others) == 9999


def test_tables_mark_lower_bounds_and_hidden_streams(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    name = uuid4().hex
    run("sub", "create", name, f"{name}/*")
    read = Subscription.read

    async def read_partially(subscription: Subscription) -> SubscriptionInfo:
        return replace(await read(subscription), backlog=Backlog(1, 9, truncated=True))

    monkeypatch.setattr(Subscription, "read", read_partially)
    assert run("sub", "show", name)[1].splitlines()[1:] == [
        "backlog bytes: >=9; lagging streams: >=1; longest wait: 0s",
        f"streams that match {name}/* are shown only if the token has the list scope for them",
    ]


def test_rejects_invalid_arguments(run: Run) -> None:
    assert run("sub", "create", "x", "a*")[0] == 1
    assert "a wildcard must be a whole segment" in run("sub", "create", "x", "a*")[2]
    assert "is not allowed by webhooks.allow" in run("sub", "create", "x", "a", "--webhook", "http://127.0.0.1/")[2]
    assert run("sub")[0] == 2
    assert run("sub", "work")[0] == 2
    assert run("sub", "work", "x", "--wake-stream", "y")[0] == 2
    assert "is valid only with durable-streams sub work" in run("sub", "list", "--", "x")[2]
