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
from durable_streams_client.cli.bench import PHASES, PhaseResult, format_json, format_table, percentile
from durable_streams_client.sync import Client
from durable_streams_client.types import AppendRequest, AppendResult, CreateRequest, CreateResult, Page
from tests.client.fake_transport import FakeTransport, make_client
from tests.support.server_process import LOOPBACK, Server

SHORT_RUN = ("--seconds", "60", "--count", "40")
"""Options that end each phase by record count, however slow the machine is."""
EMPTY_OFFSET = f"{0:016d}_{0:016d}"


def list_paths(target: str) -> list[str]:
    with Client(target) as client:
        return [stream.path for stream in client.list()]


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
def test_percentile_uses_nearest_rank(values: list[float], percent: int, expected: float) -> None:
    assert percentile(values, percent) == expected


RESULTS = (
    PhaseResult("produce", 2_000_000, 100, 4.0),
    PhaseResult("append", 100, 1000, 0.5, tuple(number / 1000 for number in range(100, 0, -1))),
    PhaseResult("read", 0, 100, 0.0),
)


def test_table_report() -> None:
    assert format_table(RESULTS) == (
        "PHASE    RECORDS    SECONDS  RECORDS/S  MB/S   P50 MS  P99 MS  MAX MS\n"
        "produce  2,000,000  4.00     500,000    50.00  -       -       -\n"
        "append   100        0.50     200        0.20   50.00   99.00   100.00\n"
        "read     0          0.00     0          0.00   -       -       -\n"
    )


def test_json_report() -> None:
    output = format_json({"sizeBytes": 100}, RESULTS)
    assert output.endswith("}\n")
    report = json.loads(output)
    assert report["sizeBytes"] == 100
    assert report["phases"][0] == {
        "phase": "produce",
        "records": 2_000_000,
        "seconds": 4.0,
        "recordsPerSecond": 500_000.0,
        "megabytesPerSecond": 50.0,
        "latencyMs": None,
    }
    assert report["phases"][1]["latencyMs"] == {"p50": 50.0, "p99": 99.0, "max": 100.0}
    assert report["phases"][2]["recordsPerSecond"] == 0.0


# --- With a real node


@pytest.mark.integration
def test_runs_all_phases_and_deletes_streams(target: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert main.main(["bench", *SHORT_RUN, "--size", "10", "--target", target, "-o", "json"]) == 0
    out, err = capfd.readouterr()
    assert err == "", "the progress bar appears only on a terminal"
    report = json.loads(out)
    assert (report["sizeBytes"], report["concurrency"], report["target"]) == (10, 32, [target])
    assert [result["phase"] for result in report["phases"]] == list(PHASES)
    assert [result["records"] for result in report["phases"]] == [40, 40, 40, 40]
    latencies = {result["phase"]: result["latencyMs"] for result in report["phases"]}
    assert latencies["produce"] is latencies["read"] is None
    for phase in ("append", "deliver"):
        assert 0 < latencies[phase]["p50"] <= latencies[phase]["p99"] <= latencies[phase]["max"]
    assert list_paths(target) == []


@pytest.mark.integration
def test_runs_selected_phases_in_fixed_order(target: str, capfd: pytest.CaptureFixture[str]) -> None:
    argv = ["--phase", "read", "--phase", "append", *SHORT_RUN, "--concurrency", "1000", "--target", target]
    assert main.main(["bench", *argv]) == 0
    header, *rows = capfd.readouterr().out.splitlines()
    assert header.split()[:2] == ["PHASE", "RECORDS"]
    assert [row.split()[:2] for row in rows] == [["append", "40"], ["read", "40"]]
    assert list_paths(target) == []


@pytest.mark.integration
@pytest.mark.parametrize("phase", ["produce", "append", "deliver"])
def test_deletes_streams_after_interrupt(phase: str, server: Server) -> None:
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
                while not (
                    written_paths := [stream.path for stream in client.list() if stream.next_offset != EMPTY_OFFSET]
                ):
                    assert process.poll() is None, "the benchmark exited before the interrupt"
            process.send_signal(signal.SIGINT)
            out, err = process.communicate(timeout=60)
        finally:
            process.kill()
    assert (process.returncode, out, err) == (-signal.SIGINT, b"", b"")
    assert re.fullmatch(f"team/a/bench-[0-9a-f]+/{phase}", *written_paths)
    assert list_paths(target) == []


@pytest.mark.integration
def test_deletes_streams_after_failure(target: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert main.main(["bench", *SHORT_RUN, "--size", "17000000", "--target", target]) == 1
    out, err = capfd.readouterr()
    assert out == ""
    assert "error: body is larger than " in err
    assert list_paths(target) == []


@pytest.mark.integration
def test_shows_progress_bar_on_terminal(server: Server) -> None:
    pty_reader, pty_writer = pty.openpty()
    command = [sys.executable, "-m", "durable_streams_client.cli", "bench", *SHORT_RUN]
    subprocess.run(
        [*command, "--target", f"{LOOPBACK}:{server.ports['grpc']}"],
        stdout=subprocess.PIPE,
        stderr=pty_writer,
        check=True,
    )
    os.close(pty_writer)
    with open(pty_reader, "rb", buffering=0) as terminal:
        bars = terminal.read(100_000)
    for phase in PHASES:
        assert f"[==============================] 100%  {phase}: 40 records\r\n".encode() in bars


# --- With a fake transport


class InstantTransport(FakeTransport):
    """A transport that completes every request at once. ``failures`` maps an operation to the error that it raises."""

    def __init__(self, **failures: errors.DurableStreamError) -> None:
        super().__init__()
        self.failures = failures
        self.created: list[CreateRequest] = []
        self.deleted: list[str] = []

    async def create(self, request: CreateRequest, timeout_s: float) -> CreateResult:
        self.created.append(request)
        self._maybe_fail("create")
        return CreateResult(False, request.content_type or "", "o", False, request.ttl_s, None)

    def begin_append(self, request: AppendRequest, timeout_s: float) -> asyncio.Future[AppendResult]:
        future = super().begin_append(request, timeout_s)
        if "append" in self.failures:
            future.set_exception(self.failures["append"])
        else:
            future.set_result(AppendResult("o"))
        return future

    async def read(self, path: str, offset: str, *_: object) -> Page:
        return Page((b"x" * 3000, b"x" * 1000), "a", "b", True, False, "a/b")

    async def delete(self, path: str, timeout_s: float) -> bool:
        self.deleted.append(path)
        self._maybe_fail("delete")
        return False

    def _maybe_fail(self, operation: str) -> None:
        if operation in self.failures:
            raise self.failures[operation]


async def run_bench(transport: InstantTransport, *phases: str) -> int:
    argv = [argument for phase in phases or ("append",) for argument in ("--phase", phase)]
    parser, _ = main.build_parser().resolve(["bench"])
    options = parser.parse_args([*argv, *SHORT_RUN])
    options.target = ["nowhere:1"]
    return await cli_bench._bench(make_client(transport), options)


async def test_uses_unique_streams_with_ttl() -> None:
    transport = InstantTransport()
    assert await run_bench(transport) == 0
    assert await run_bench(transport) == 0
    assert [request.ttl_s for request in transport.created] == [3600, 3600]
    assert len({request.path for request in transport.created}) == 2, "each run uses its own prefix"
    assert transport.deleted == [request.path for request in transport.created]
    assert len(transport.appends) == 80


@pytest.mark.parametrize("phases", [("produce", "read"), ("read",)])
async def test_read_phase_reuses_produced_stream(phases: tuple[str, ...]) -> None:
    transport = InstantTransport()
    assert await run_bench(transport, *phases) == 0
    assert len(transport.created) == len(transport.deleted) == 1
    assert sum(len(request.body) for request, _ in transport.appends) == 4000, "written once"


async def test_warns_about_stream_that_cannot_be_deleted(capsys: pytest.CaptureFixture[str]) -> None:
    transport = InstantTransport(delete=errors.UnavailableError("no\x1b leader"))
    assert await run_bench(transport) == 1
    out, err = capsys.readouterr()
    assert "append" in out, "the results are still printed"
    (path,) = transport.deleted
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
async def test_deletes_stream_that_may_have_been_created(
    failures: dict[str, errors.DurableStreamError], deletes: int, capsys: pytest.CaptureFixture[str]
) -> None:
    transport = InstantTransport(**failures)
    with pytest.raises(errors.DurableStreamError) as raised:
        await run_bench(transport)
    assert raised.value is next(iter(failures.values()))
    assert len(transport.deleted) == deletes
    assert capsys.readouterr() == ("", "")


def test_unreachable_target_suggests_starting_a_node(capsys: pytest.CaptureFixture[str]) -> None:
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


def test_help_warns_that_bench_writes(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.main(["bench", "--help"]) == 0
    out = capsys.readouterr().out
    assert "IT WRITES TO THE CLUSTER" in out
    assert "examples:\n  durable-streams bench\n" in out
    assert "exit codes: 0 success" in out
    assert all(f"\n  {phase} " in out for phase in PHASES)
    assert main.main(["bnch"]) == 2
    assert "did you mean 'bench'?" in capsys.readouterr().err
