"""Tests for ``durable-streams bench``: its report, and the cleanup of its streams."""

import asyncio
import json
import os
import pty
import re
import signal
import subprocess
import sys

import pytest

from durable_streams_client import errors
from durable_streams_client.cli import bench as cli_bench
from durable_streams_client.cli import main
from durable_streams_client.cli.bench import PHASES, Measured, as_json, as_text, percentile
from durable_streams_client.sync import Client
from durable_streams_client.types import AppendRequest, AppendResult, CreateRequest, CreateResult, Page
from tests.client.fake_transport import FakeTransport, client_of
from tests.support.server_process import LOOPBACK, Server

FEW = ("--seconds", "60", "--count", "40")
"""Options that end each phase by record count, however slow the machine is."""
EMPTY = f"{0:016d}_{0:016d}"


def paths(target: str) -> list[str]:
    with Client(target) as client:
        return [each.path for each in client.list()]


# --- Report


@pytest.mark.parametrize(
    ("values", "percent", "expected"),
    [
        ([7.0], 1, 7.0),
        ([7.0], 50, 7.0),
        ([7.0], 100, 7.0),
        ([1.0, 2.0], 50, 1.0),
        ([1.0, 2.0], 51, 2.0),
        ([1.0, 2.0, 3.0], 50, 2.0),
        ([float(number) for number in range(1, 101)], 99, 99.0),
        ([float(number) for number in range(1, 102)], 99, 100.0),
        ([float(number) for number in range(1, 701)], 99, 693.0),
    ],
)
def test_a_percentile_is_a_value_that_was_measured(values: list[float], percent: int, expected: float) -> None:
    assert percentile(values, percent) == expected


MEASURED = (
    Measured("produce", 2_000_000, 100, 4.0),
    Measured("append", 100, 1000, 0.5, tuple(number / 1000 for number in range(100, 0, -1))),
    Measured("read", 0, 100, 0.0),
)


def test_figures_for_people() -> None:
    assert as_text(MEASURED) == (
        "PHASE    RECORDS    SECONDS  RECORDS/S  MB/S   P50 MS  P99 MS  MAX MS\n"
        "produce  2,000,000  4.00     500,000    50.00  -       -       -\n"
        "append   100        0.50     200        0.20   50.00   99.00   100.00\n"
        "read     0          0.00     0          0.00   -       -       -\n"
    )


def test_figures_for_programs() -> None:
    said = as_json({"sizeBytes": 100}, MEASURED)
    assert said.endswith("}\n")
    found = json.loads(said)
    assert found["sizeBytes"] == 100
    assert found["phases"][0] == {
        "phase": "produce",
        "records": 2_000_000,
        "seconds": 4.0,
        "recordsPerSecond": 500_000.0,
        "megabytesPerSecond": 50.0,
        "latencyMs": None,
    }
    assert found["phases"][1]["latencyMs"] == {"p50": 50.0, "p99": 99.0, "max": 100.0}
    assert found["phases"][2]["recordsPerSecond"] == 0.0


# --- With a real node


@pytest.mark.integration
def test_every_phase_is_measured_and_nothing_is_left(target: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert main.main(["bench", *FEW, "--size", "10", "--target", target, "-o", "json"]) == 0
    out, err = capfd.readouterr()
    assert err == "", "the progress bar appears only on a terminal"
    found = json.loads(out)
    assert (found["sizeBytes"], found["concurrency"], found["target"]) == (10, 32, [target])
    assert [each["phase"] for each in found["phases"]] == list(PHASES)
    assert [each["records"] for each in found["phases"]] == [40, 40, 40, 40]
    times = {each["phase"]: each["latencyMs"] for each in found["phases"]}
    assert times["produce"] is times["read"] is None
    for phase in ("append", "deliver"):
        assert 0 < times[phase]["p50"] <= times[phase]["p99"] <= times[phase]["max"]
    assert paths(target) == []


@pytest.mark.integration
def test_only_some_phases_in_their_order(target: str, capfd: pytest.CaptureFixture[str]) -> None:
    argv = ["--phase", "read", "--phase", "append", *FEW, "--concurrency", "1000", "--target", target]
    assert main.main(["bench", *argv]) == 0
    head, *rows = capfd.readouterr().out.splitlines()
    assert head.split()[:2] == ["PHASE", "RECORDS"]
    assert [row.split()[:2] for row in rows] == [["append", "40"], ["read", "40"]]
    assert paths(target) == []


@pytest.mark.integration
@pytest.mark.parametrize("phase", ["produce", "append", "deliver"])
def test_an_interrupt_leaves_nothing(phase: str, server: Server) -> None:
    # A background job inherits an ignored SIGINT from the shell, so restore the default handler.
    program = (
        "import signal, sys; signal.signal(signal.SIGINT, signal.default_int_handler); "
        "from durable_streams_client.cli.main import main; sys.exit(main(sys.argv[1:]))"
    )
    target = f"{LOOPBACK}:{server.ports['grpc']}"
    command = [sys.executable, "-c", program, "bench", "team/a/", "--phase", phase, "--seconds", "600"]
    with subprocess.Popen([*command, "--target", target], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            with Client(target) as client:
                while not (found := [each.path for each in client.list() if each.next_offset != EMPTY]):
                    assert process.poll() is None, "the benchmark exited before the interrupt"
            process.send_signal(signal.SIGINT)
            out, err = process.communicate(timeout=60)
        finally:
            process.kill()
    assert (process.returncode, out, err) == (130, b"", b"")
    assert re.fullmatch(f"team/a/bench-[0-9a-f]+/{phase}", *found)
    assert paths(target) == []


@pytest.mark.integration
def test_a_failure_leaves_nothing(target: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert main.main(["bench", *FEW, "--size", "17000000", "--target", target]) == 1
    out, err = capfd.readouterr()
    assert out == ""
    assert "error: body is larger than " in err
    assert paths(target) == []


@pytest.mark.integration
def test_somebody_who_watches_sees_how_far_it_is(server: Server) -> None:
    seen, shown = pty.openpty()
    command = [sys.executable, "-m", "durable_streams_client.cli", "bench", *FEW]
    subprocess.run(
        [*command, "--target", f"{LOOPBACK}:{server.ports['grpc']}"], stdout=subprocess.PIPE, stderr=shown, check=True
    )
    os.close(shown)
    with open(seen, "rb", buffering=0) as terminal:
        bars = terminal.read(100_000)
    for phase in PHASES:
        assert f"[==============================] 100%  {phase}: 40 records\r\n".encode() in bars


# --- With a fake transport


class Shelf(FakeTransport):
    """A transport that completes every request at once. ``trouble`` maps an operation to the error that it raises."""

    def __init__(self, **trouble: errors.DurableStreamError) -> None:
        super().__init__()
        self.trouble = trouble
        self.created: list[CreateRequest] = []
        self.deleted: list[str] = []

    async def create(self, request: CreateRequest, timeout_s: float) -> CreateResult:
        self.created.append(request)
        self._fail("create")
        return CreateResult(False, request.content_type or "", "o", False, request.ttl_s, None)

    def begin_append(self, request: AppendRequest, timeout_s: float) -> "asyncio.Future[AppendResult]":
        future = super().begin_append(request, timeout_s)
        if "append" in self.trouble:
            future.set_exception(self.trouble["append"])
        else:
            future.set_result(AppendResult("o"))
        return future

    async def read(self, path: str, offset: str, max_bytes: int, timeout_s: float) -> Page:
        return Page((b"x" * 3000, b"x" * 1000), "a", "b", True, False, "a/b")

    async def delete(self, path: str, timeout_s: float) -> bool:
        self.deleted.append(path)
        self._fail("delete")
        return False

    def _fail(self, what: str) -> None:
        if what in self.trouble:
            raise self.trouble[what]


async def bench(shelf: Shelf, *phases: str) -> int:
    argv = [word for phase in phases or ("append",) for word in ("--phase", phase)]
    parser, _ = main.build_parser().resolve(["bench"])
    options = parser.parse_args([*argv, *FEW])
    options.target = ["nowhere:1"]
    return await cli_bench._bench(client_of(shelf), options)


def test_a_stream_of_its_own_ends_by_itself() -> None:
    shelf = Shelf()
    assert asyncio.run(bench(shelf)) == 0
    assert asyncio.run(bench(shelf)) == 0
    assert [each.ttl_s for each in shelf.created] == [3600, 3600]
    assert len({each.path for each in shelf.created}) == 2, "each run uses its own prefix"
    assert shelf.deleted == [each.path for each in shelf.created]
    assert len(shelf.appends) == 80


@pytest.mark.parametrize("phases", [("produce", "read"), ("read",)])
def test_what_is_read_is_what_was_produced(phases: tuple[str, ...]) -> None:
    shelf = Shelf()
    assert asyncio.run(bench(shelf, *phases)) == 0
    assert len(shelf.created) == len(shelf.deleted) == 1
    assert sum(len(request.body) for request, _ in shelf.appends) == 4000, "written once"


def test_what_cannot_be_deleted_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    shelf = Shelf(delete=errors.UnavailableError("no\x1b leader"))
    assert asyncio.run(bench(shelf)) == 1
    out, err = capsys.readouterr()
    assert "append" in out, "the results are still printed"
    (path,) = shelf.deleted
    assert err == (
        f"durable-streams: warning: cannot delete {path}, which will expire an hour after its last use: no  leader\n"
    )


@pytest.mark.parametrize(
    ("failures", "deletes"),
    [
        ({"create": errors.PermissionDeniedError("no")}, 0),
        ({"create": errors.OutcomeUnknownError("timed out")}, 1),
        ({"append": errors.OutcomeUnknownError("timed out")}, 1),
        ({"append": errors.StreamFullError("full"), "delete": errors.StreamNotFoundError("gone")}, 1),
    ],
)
def test_what_may_be_there_is_deleted(
    failures: dict[str, errors.DurableStreamError], deletes: int, capsys: pytest.CaptureFixture[str]
) -> None:
    shelf = Shelf(**failures)
    with pytest.raises(errors.DurableStreamError) as raised:
        asyncio.run(bench(shelf))
    assert raised.value is next(iter(failures.values()))
    assert len(shelf.deleted) == deletes
    assert capsys.readouterr() == ("", "")


def test_nobody_there_says_how_to_start_one(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.main(["bench", "--target", f"{LOOPBACK}:1"]) == 1
    assert f"cannot connect to {LOOPBACK}:1. Next step: start a node with durable-streams serve" in (
        capsys.readouterr().err
    )


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["--phase", "apend"], "invalid choice: 'apend'"),
        (["--seconds", "0"], "'0' is not a positive integer"),
        (["--concurrency", "10001"], "'10001' exceeds the maximum of 10000"),
        (["--size", "1k"], "'1k' is not a positive integer"),
        (["--size", "67108865"], "'67108865' exceeds the maximum of 67108864"),
        (["a", "b"], "unrecognized arguments: b"),
    ],
)
def test_bad_usage(argv: list[str], expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.main(["bench", *argv]) == 2
    assert expected in capsys.readouterr().err


def test_help_says_that_it_writes(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.main(["bench", "--help"]) == 0
    out = capsys.readouterr().out
    assert "IT WRITES TO THE CLUSTER" in out
    assert "examples:\n  durable-streams bench\n" in out
    assert "exit codes: 0 success" in out
    assert all(f"\n  {phase} " in out for phase in PHASES)
    assert main.main(["bnch"]) == 2
    assert "did you mean 'bench'?" in capsys.readouterr().err
