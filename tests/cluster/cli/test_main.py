"""Tests for the entry point and ``serve``: exit codes, the ready line, signals, and the base install."""

import asyncio
import gc
import io
import logging
import os
import resource
import signal
import socket
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from durable_streams_client.cli import main as command
from durable_streams_cluster.cli import process, serve
from durable_streams_cluster.common.errors import ConfigError, CorruptData, DataDirLocked
from durable_streams_cluster.config.node import Addresses, Config
from durable_streams_cluster.config.schema import Address
from tests.support.server_process import clean_environment

OnReady = Callable[[Addresses], None]


@pytest.fixture(autouse=True)
def _process_logging() -> Iterator[None]:
    """Restore the process-wide logging configuration, which ``serve`` replaces."""
    root = logging.getLogger()
    before = (root.handlers[:], root.level, logging.raiseExceptions)
    yield
    root.handlers[:], root.level, logging.raiseExceptions = before


@pytest.fixture(autouse=True)
def _empty_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the commands from reading the ``./data`` that ``make serve`` creates in the checkout."""
    monkeypatch.chdir(tmp_path)


class FakeNode:
    """A node that is ready at once, then sends itself ``signals`` and raises ``error``, if given."""

    def __init__(self, error: BaseException | None = None, signals: tuple[int, ...] = ()) -> None:
        self.error = error
        self.signals = signals
        self.config: Config | None = None
        self.drained = False

    async def run_node(self, config: Config, stopping: asyncio.Event, on_ready: OnReady) -> None:
        self.config = config
        on_ready(Addresses(Address("127.0.0.1", 1111), ops=Address("::1", 2222)))
        for number in self.signals:
            os.kill(os.getpid(), number)
        if self.error is not None:
            raise self.error
        if self.signals:
            await stopping.wait()
        self.drained = True


def run(*argv: str, node: FakeNode | None = None, environ: dict[str, str] | None = None) -> int:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("durable_streams_cluster.server.node.run_node", (node or FakeNode()).run_node)
        return command.main(argv, environ or {})


# --- serve


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_signal_drains_and_exits_cleanly(number: int, capsys: pytest.CaptureFixture[str]) -> None:
    node = FakeNode(signals=(number,))
    assert run("serve", "--node", "n7", "--data-dir", "/tmp/my data", node=node) == 0
    assert node.drained
    out, err = capsys.readouterr()
    addresses = "http=127.0.0.1:1111 ops=[::1]:2222 console=http://127.0.0.1:1111/console/"
    assert out == f"ready {addresses} node=n7 data=/tmp/my data\n"
    assert f"draining; a second signal exits immediately signal={signal.Signals(number).name}" in err


@pytest.mark.parametrize(
    "signals", [(signal.SIGHUP, signal.SIGHUP), (signal.SIGTERM, signal.SIGHUP), (signal.SIGHUP, signal.SIGTERM)]
)
def test_sighup_does_not_cut_the_drain_short(signals: tuple[int, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    exit_now = Mock()
    monkeypatch.setattr("durable_streams_cluster.cli.shutdown.exit_now", exit_now)
    assert run("serve", node=FakeNode(signals=signals)) == 0
    exit_now.assert_not_called()


def test_sighup_stays_ignored_under_nohup(capsys: pytest.CaptureFixture[str]) -> None:
    previous = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        assert run("serve", node=FakeNode(signals=(signal.SIGHUP, signal.SIGTERM))) == 0
    finally:
        signal.signal(signal.SIGHUP, previous)
    assert "signal=SIGTERM" in capsys.readouterr().err


def test_ready_line_lists_every_listener() -> None:
    addresses = Addresses(*(Address("127.0.0.1", port) for port in (4437, 4438, 4439, 4440)))
    config = Config.load({}, {"DURABLE_STREAMS_CONSOLE": "false"}, None)
    assert serve.ready_line(config, addresses) == (
        "ready http=127.0.0.1:4437 grpc=127.0.0.1:4438 peer=127.0.0.1:4439 ops=127.0.0.1:4440 node=n1 data=./data"
    )
    memory = Config.load({"in-memory": "true"}, {}, None)
    assert serve.ready_line(memory, addresses).endswith(" node=n1 data=:memory:")


@pytest.mark.parametrize(
    ("host", "flags", "url"),
    [
        ("::1", {}, "http://[::1]:80/console/"),
        ("::", {}, "http://localhost:80/console/"),
        ("::", {"public-url": "https://example.com/streams/"}, "https://example.com/streams/console/"),
    ],
)
def test_ready_line_has_console_url_that_a_browser_can_open(host: str, flags: dict[str, str], url: str) -> None:
    assert f" console={url} " in serve.ready_line(Config.load(flags, {}, None), Addresses(Address(host, 80)))


@pytest.mark.parametrize(
    ("error", "code", "expected"),
    [
        (
            DataDirLocked("./data is held by process 7"),
            2,
            "error: ./data is held by process 7. Next step: stop that process, or give this node its own --data-dir "
            "and --base-port",
        ),
        (ConfigError("http: cannot listen"), 2, "error: http: cannot listen"),
        (CorruptData("entry 5:\nbad checksum"), 1, "error: CorruptData: entry 5: bad checksum"),
        (RuntimeError("\x1b[2J"), 1, "error: RuntimeError: \\x1b[2J"),
        (AssertionError(), 1, "error: AssertionError"),
    ],
)
def test_node_failure_sets_exit_code_and_message(
    error: Exception, code: int, expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("serve", node=FakeNode(error)) == code
    assert capsys.readouterr().err == f"durable-streams: {expected}\n"


def test_logs_traceback_at_debug_level(capsys: pytest.CaptureFixture[str]) -> None:
    environ = {"DURABLE_STREAMS_LOG_LEVEL": "debug", "DURABLE_STREAMS_LOG_FORMAT": "json"}
    assert run("serve", node=FakeNode(CorruptData("bad")), environ=environ) == 1
    rows = capsys.readouterr().err.splitlines()
    assert any("Traceback" in row for row in rows)
    assert '"message": "fatal error", "error": "CorruptData: bad"' in rows[-1]


def test_logs_configuration_warnings(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("serve", environ={"DURABLE_STREAMS_HTPP": "x"}) == 0
    err = capsys.readouterr().err
    assert 'WARNING cli.process: configuration warning detail="ignored unknown environment variables: ' in err
    assert "DURABLE_STREAMS_HTPP" in err


def test_base_port_moves_listeners_that_have_no_flag() -> None:
    node = FakeNode()
    environ = {"DURABLE_STREAMS_GRPC": "localhost:9"}
    assert run("serve", "--base-port", "5000", "--ops", "127.0.0.1:7", node=node, environ=environ) == 0
    assert node.config is not None
    listen = node.config.listen
    addresses = [str(address) for address in (listen.http, listen.grpc, listen.peer, listen.ops)]
    assert addresses == ["127.0.0.1:5000", "localhost:5001", "127.0.0.1:5002", "127.0.0.1:7"]


def test_port_in_use_suggests_base_port(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        argv = ["serve", "--in-memory", "--grpc", "127.0.0.1:0", "--ops", "127.0.0.1:0"]
        assert command.main([*argv, "--base-port", str(taken.getsockname()[1])], {}) == 2
    assert "is in use. Next step: stop the process that uses it, or choose other ports" in capsys.readouterr().err


def test_flags_override_environment_which_overrides_file(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('node = "f"\nsse-lifetime = "1s"\nhttp = "127.0.0.1:1"\n')
    node = FakeNode()
    environ = {"DURABLE_STREAMS_CONFIG": str(file), "DURABLE_STREAMS_NODE": "e", "DURABLE_STREAMS_HTTP": "127.0.0.1:2"}
    assert run("serve", "--http=127.0.0.1:3", node=node, environ=environ) == 0
    assert node.config is not None
    assert (node.config.node, node.config.listen.http.port, node.config.limits.sse_lifetime_s) == ("e", 3, 1)


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["serve", "--htpp", "x"], "flag --htpp: unknown setting 'htpp'; did you mean 'http'?"),
        (["serve", "--data", "x"], "flag --data: unknown setting 'data'"),
        (["serve", "--log.level=debug"], "flag --log.level: "),
        (["serve", "--base-port", "65533"], "--base-port 65533: the node would use ports 65533 to 65536"),
        (["serve", "--base-port", "0"], "ports must be from 1 to 65535"),
        (["serve", "--port", "80"], "flag --port: unknown flag; set the listen address with --http HOST:PORT"),
        (["serve", "--host=::"], "flag --host: unknown flag; set the listen address with --http HOST:PORT"),
        (["serve", "extra"], "unexpected argument 'extra'"),
        (["serve", "--http"], "--http: expected one argument"),
        (["serve", "--http", "nowhere"], "http (flag --http): 'nowhere' is not HOST:PORT"),
        (["serve", "--config", "/does/not/exist"], "flag --config: cannot read /does/not/exist: "),
        (["config", "check", "--join", "a"], "join (flag --join): 'a' is not HOST:PORT"),
        (["config"], "required: ACTION"),
        (["config", "chekc"], "invalid choice: 'chekc'"),
    ],
)
def test_bad_usage(argv: list[str], expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(*argv) == 2
    out, err = capsys.readouterr()
    assert expected in err
    assert out == ""


def test_config_check_prints_effective_configuration(capsys: pytest.CaptureFixture[str]) -> None:
    environ = {"DURABLE_STREAMS_NODE": "n3", "DURABLE_STREAMS_ZZZ": "1"}
    assert run("config", "check", "--in-memory", environ=environ) == 0
    out, err = capsys.readouterr()
    document = tomllib.loads(out)
    assert (document["node"], document["in-memory"], document["log"]["level"]) == ("n3", True, "info")
    assert "# environment DURABLE_STREAMS_NODE" in out
    assert "warning: ignored unknown environment variables: DURABLE_STREAMS_ZZZ" in err


@pytest.mark.parametrize("argv", [["serve", "--help"], ["config", "check", "--help"]])
def test_help_shows_settings_defaults_and_examples(argv: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(*argv) == 0
    out = capsys.readouterr().out
    for text in ("--long-poll-timeout TIME", "(default 30s)", "examples:", "exit codes:", "DURABLE_STREAMS_DATA_DIR"):
        assert text in out


def test_keeps_serving_when_stdout_is_closed(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w") as closed, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", closed)
        assert run("serve", node=FakeNode(signals=(signal.SIGTERM,))) == 0
    assert "cannot write to standard output" in capfd.readouterr().err


HUNG_NODE_SCRIPT = """
import asyncio, sys
from durable_streams_client.cli.main import main
from durable_streams_cluster.config.node import Addresses
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.server import node
async def run_node(config, stopping, on_ready):
    on_ready(Addresses(Address("127.0.0.1", 1)))
    await asyncio.Event().wait()
node.run_node = run_node
sys.exit(main(["serve"]))
"""


@pytest.mark.integration
def test_second_signal_exits_immediately() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", HUNG_NODE_SCRIPT],
        env=clean_environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert process.stdout.readline().startswith("ready ")
        process.send_signal(signal.SIGTERM)
        assert "draining" in process.stderr.readline()
        process.send_signal(signal.SIGTERM)
        assert process.wait(10) == 1
        assert "exiting immediately" in process.stderr.read()


class ClosedTerminal(io.StringIO):
    """A stream whose terminal has been closed."""

    def write(self, _: str) -> int:
        raise OSError(5, "Input/output error")


def test_closed_stderr_does_not_prevent_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stderr", ClosedTerminal())
    assert process.report("it is broken", 2) == 2


@pytest.mark.integration
def test_closed_standard_descriptors_are_not_reused() -> None:
    script = (
        "import os, sys; from durable_streams_client.cli.main import main; main(['-V']); "
        "print(os.dup(2), file=sys.stderr)"
    )
    result = subprocess.run(
        ["/bin/sh", "-c", 'exec "$0" -c "$1" <&- >&-', sys.executable, script],
        env=clean_environment(),
        stderr=subprocess.PIPE,
        check=True,
    )
    assert int(result.stderr) > 2


# --- Open-file limit


class FakeRlimits:
    """A stand-in for the process's resource limits. If ``fixed`` is set, they cannot be changed."""

    def __init__(self, soft: int, hard: int, *, fixed: bool = False) -> None:
        self.limits = (soft, hard)
        self.fixed = fixed

    def getrlimit(self, _: int) -> tuple[int, int]:
        return self.limits

    def setrlimit(self, _: int, limits: tuple[int, int]) -> None:
        if self.fixed:
            raise PermissionError(1, "Operation not permitted")
        self.limits = limits


def serve_with_limits(monkeypatch: pytest.MonkeyPatch, rlimits: FakeRlimits, *argv: str) -> tuple[int, int | None]:
    """Run ``serve`` under the given limits. Return the exit code and the node's connection limit."""
    monkeypatch.setattr(resource, "getrlimit", rlimits.getrlimit)
    monkeypatch.setattr(resource, "setrlimit", rlimits.setrlimit)
    node = FakeNode()
    code = run("serve", *argv, node=node)
    return code, node.config and node.config.limits.max_connections


@pytest.mark.parametrize(
    ("rlimits", "expected"),
    [
        (FakeRlimits(1024, 524_288), (524_288, 524_288)),
        (FakeRlimits(12_104, 524_288), (524_288, 524_288)),
        (FakeRlimits(1024, resource.RLIM_INFINITY), (1_048_576, resource.RLIM_INFINITY)),
        (FakeRlimits(65_536, 65_536), (65_536, 65_536)),
        (FakeRlimits(resource.RLIM_INFINITY, resource.RLIM_INFINITY), (resource.RLIM_INFINITY, resource.RLIM_INFINITY)),
    ],
)
def test_raises_open_file_limit(
    rlimits: FakeRlimits, expected: tuple[int, int], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert serve_with_limits(monkeypatch, rlimits) == (0, 10_000)
    assert rlimits.limits == expected
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("rlimits", "argv", "connections", "expected"),
    [
        (
            FakeRlimits(1024, 4096),
            (),
            2660,
            "WARNING cli.process: open-file limit is too low; reducing max connections and rejecting the excess with "
            "503 open_file_limit=4096 reserved_files=848 max_connections=2660 configured_connections=10000 "
            'hint="raise the limit to 12104 (ulimit -n in a shell, LimitNOFILE= in a systemd unit) and restart"\n',
        ),
        (FakeRlimits(1024, 524_288, fixed=True), (), 142, " open_file_limit=1024 "),
        (FakeRlimits(1024, 1024), ("--in-memory",), 551, " reserved_files=336 "),
    ],
)
def test_low_open_file_limit_reduces_connections(
    rlimits: FakeRlimits,
    argv: tuple[str, ...],
    connections: int,
    expected: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert serve_with_limits(monkeypatch, rlimits, *argv) == (0, connections)
    err = capsys.readouterr().err
    assert expected in err
    assert err.count("\n") == 1


def test_rejects_unusably_low_open_file_limit(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert serve_with_limits(monkeypatch, FakeRlimits(256, 900)) == (2, None)
    assert capsys.readouterr().err == (
        "durable-streams: error: the open-file limit of 900 is too low: 848 files are reserved for internal use, "
        "which leaves 20 of 10000 connections, and at least 64 are required; raise the limit to 12104 (ulimit -n "
        "in a shell, LimitNOFILE= in a systemd unit) and restart\n"
    )


# --- Entry point


def test_help_and_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["--help"]) == 0
    assert "durable-streams serve --data-dir ./data" in capsys.readouterr().out
    assert command.main(["--version"]) == 0
    assert capsys.readouterr().out.startswith("durable-streams ")
    assert command.main([]) == 2
    assert "usage: durable-streams COMMAND" in capsys.readouterr().err


def test_unknown_command_suggests_closest_match(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["srve"]) == 2
    assert "unknown command 'srve'; did you mean 'serve'?" in capsys.readouterr().err


def test_dispatches_server_commands(capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(["config", "check", "--node", "n9"]) == 0
    assert 'node = "n9"' in capsys.readouterr().out


BASE_INSTALL = """
import sys
for name in ("rocksdict", "msgspec", "uvicorn", "httptools", "uvloop", "prometheus_client", "rich"):
    sys.modules[name] = None
from durable_streams_client.cli.main import main
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("argv", "code", "expected"),
    [
        (["serve", "--in-memory"], 2, "pip install 'durable-streams-cluster[cluster]'"),
        (["cluster", "up"], 2, "pip install 'durable-streams-cluster[cluster]'"),
        (["config", "check"], 0, 'data-dir = "./data"'),
        (["config", "check-gateway"], 0, "warning: only the settings were checked"),
        (["--help"], 0, "usage: durable-streams"),
        (["bench", "--help"], 0, "usage: durable-streams bench"),
        (["completion", "zsh"], 0, "#compdef durable-streams"),
    ],
)
def test_base_install(argv: list[str], code: int, expected: str) -> None:
    """The base install has both packages, but none of the dependencies of the ``[cluster]`` extra."""
    result = subprocess.run(
        [sys.executable, "-c", BASE_INSTALL, *argv],
        env=clean_environment(),
        capture_output=True,
        text=True,
        check=False,
    )
    assert (result.returncode, "Traceback" in result.stderr) == (code, False)
    assert expected in result.stdout + result.stderr


@pytest.mark.integration
@pytest.mark.parametrize(
    "statement", ["main(['serve'])", "main(['config', 'check'])", "from durable_streams_cluster import EmbeddedNode"]
)
def test_base_install_on_later_python_advises_python_314(statement: str) -> None:
    script = BASE_INSTALL.replace("sys.exit(main(sys.argv[1:]))", f"sys.version_info = (3, 15, 0); {statement}")
    result = subprocess.run(
        [sys.executable, "-c", script], env=clean_environment(), capture_output=True, text=True, check=False
    )
    assert "needs Python 3.14" in result.stderr
    assert "uv venv --python 3.14" in result.stderr
    assert "\\n" not in result.stderr
    assert "durable-streams-cluster[cluster]" not in result.stderr


@pytest.mark.integration
@pytest.mark.parametrize("argv", [["--help"], ["read", "--help"], ["token", "mint", "--help"], ["config", "check"]])
def test_light_commands_import_no_heavy_packages(argv: list[str]) -> None:
    script = (
        "import sys; from durable_streams_client.cli.main import main; assert main(sys.argv[1:]) == 0; "
        "assert not {'rocksdict', 'grpc', 'google.protobuf', 'shtab'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", script, *argv], env=clean_environment(), capture_output=True, check=True)


def test_missing_project_module_is_not_reported_as_missing_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "durable_streams_cluster.server.node", None)
    with pytest.raises(ModuleNotFoundError):
        command.main(["serve"])


@pytest.mark.integration
@pytest.mark.parametrize("module", ["durable_streams_client.cli", "durable_streams_cluster"])
def test_runs_as_a_module(module: str) -> None:
    result = subprocess.run(
        [sys.executable, "-m", module, "--version"], env=clean_environment(), capture_output=True, text=True, check=True
    )
    assert result.stdout.startswith("durable-streams ")


def test_gc_tuning_freezes_startup_objects() -> None:
    before = gc.get_threshold()
    gc.unfreeze()
    gc.set_threshold(700, 10, 10)
    try:
        process._tune_gc()
        assert gc.get_freeze_count() > 1000
        assert gc.isenabled()
        assert gc.get_threshold() > (700, 10, 10), "collections are rarer, but still enabled"
    finally:
        gc.set_threshold(*before)
