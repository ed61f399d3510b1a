"""Tests for the terminal output of ``cluster up``."""

import io

import pytest

from durable_streams_cluster.cli.devcluster.console import ClusterConsole, describe_exit, ready_line
from durable_streams_cluster.cli.devcluster.plan import plan_cluster

THREE_NODES = plan_cluster(3, "./data", 4437)
PIDS = {"n1": 11, "n2": 12, "n3": 13}
BANNER = """\

three nodes ready on this machine: acknowledged writes are on 2 of 3 nodes, so any one can fail

  n1  http://127.0.0.1:4437  pid 11
  n2  http://127.0.0.1:4447  pid 12  leader
  n3  http://127.0.0.1:4457  pid 13

web console:  http://127.0.0.1:4437/console/

try it in another terminal, on any node:
  curl -i -X PUT  http://127.0.0.1:4437/v1/stream/hello -H 'Content-Type: text/plain'
  curl -i -X POST http://127.0.0.1:4447/v1/stream/hello -H 'Content-Type: text/plain' -d 'first'
  curl -i 'http://127.0.0.1:4457/v1/stream/hello?offset=-1'

kill the leader to test failover:  kill -9 12
press Ctrl-C to stop all nodes
ready http=127.0.0.1:4437,127.0.0.1:4447,127.0.0.1:4457 ops=127.0.0.1:4440,127.0.0.1:4450,127.0.0.1:4460 \
nodes=n1,n2,n3 pids=11,12,13 data=./data
"""


class FakeTerminal(io.StringIO):
    """A text buffer that reports itself as a terminal."""

    def isatty(self) -> bool:
        return True


@pytest.fixture
def out() -> io.StringIO:
    return io.StringIO()


@pytest.fixture
def console(out: io.StringIO) -> ClusterConsole:
    return ClusterConsole(list(PIDS), out, out)


def test_banner(console: ClusterConsole, out: io.StringIO) -> None:
    console.print_ready(THREE_NODES, PIDS, ["n2"], "http://127.0.0.1:4437/console/")
    assert out.getvalue() == BANNER


def test_single_node_banner(console: ClusterConsole, out: io.StringIO) -> None:
    console.print_ready(plan_cluster(1, "d", 80), {"n1": 11}, ["n1"], "")
    output = out.getvalue()
    assert "one node ready on this machine: acknowledged writes survive kill -9 and power loss" in output
    assert "kill -9 11" not in output
    assert "web console" not in output
    assert output.endswith(
        "\npress Ctrl-C to stop the node\nready http=127.0.0.1:80 ops=127.0.0.1:83 nodes=n1 pids=11 data=d\n"
    )


def test_banner_without_leader_suggests_killing_first_node(console: ClusterConsole, out: io.StringIO) -> None:
    console.print_ready(THREE_NODES, PIDS, [""], "")
    assert "kill a node to test failover:  kill -9 11" in out.getvalue()
    assert "  leader" not in out.getvalue()


def test_ready_line_has_empty_pid_for_exited_node() -> None:
    assert " pids=11,,13 " in ready_line(THREE_NODES, {"n1": 11, "n3": 13})


@pytest.mark.parametrize(
    ("code", "running", "expected"),
    [
        (-9, ["n2", "n3"], "n1 was killed (SIGKILL); n2 and n3 are still running: 2 of 3 is a quorum"),
        (-11, ["n3"], "n1 was killed (SIGSEGV); only n3 is running: 1 of 3 is not a quorum, so requests will time out"),
        (0, ["n2", "n3"], "n1 shut down cleanly; n2 and n3 are still running"),
        (
            1,
            [],
            "n1 failed (exit code 1): see its last log line; no node is running, but no acknowledged write is lost",
        ),
        (2, ["n2", "n3"], "n1 could not start (exit code 2): see its last log line; n2 and n3 are still running"),
    ],
)
def test_reports_exit_reason_and_quorum(
    code: int, running: list[str], expected: str, console: ClusterConsole, out: io.StringIO
) -> None:
    console.print_exited(THREE_NODES, THREE_NODES.nodes[0], code, running, can_restart=True)
    assert expected in out.getvalue()
    assert out.getvalue().endswith("\npress Enter to restart n1\n")


def test_five_nodes_keep_quorum_after_two_failures(console: ClusterConsole, out: io.StringIO) -> None:
    five_nodes = plan_cluster(5, "d", 4437)
    console.print_exited(five_nodes, five_nodes.nodes[4], -9, ["n1", "n2", "n3"], can_restart=True)
    assert "; n1, n2 and n3 are still running: 3 of 5 is a quorum\n" in out.getvalue()


def test_prints_restart_command_without_stdin(console: ClusterConsole, out: io.StringIO) -> None:
    console.print_exited(THREE_NODES, THREE_NODES.nodes[1], -9, ["n1", "n3"], can_restart=False)
    assert "to restart it: durable-streams serve --node n2 --data-dir ./data/n2 --http 127.0.0.1:4447" in (
        out.getvalue()
    )


def test_banner_lists_each_shard_of_each_node(console: ClusterConsole, out: io.StringIO) -> None:
    plan = plan_cluster(3, "d", 4437, shards=2)
    pids = {process.label: pid for pid, process in enumerate(plan.processes, 11)}
    console.print_ready(plan, pids, ["n2/s0", "n1/s1"], "")
    output = out.getvalue()
    assert "  n1/s0  http://127.0.0.1:4437  pid 11\n  n1/s1  http://127.0.0.1:4437  pid 12  leader\n" in output
    assert "kill the leader of shard 0 to test failover:  kill -9 13\n" in output
    assert output.endswith(" nodes=n1,n2,n3 shards=2 pids=11,12,13,14,15,16 data=d\n")


def test_reports_quorum_of_affected_shard(console: ClusterConsole, out: io.StringIO) -> None:
    plan = plan_cluster(3, "d", 4437, shards=2)
    console.print_exited(plan, plan.groups[1][0], -9, ["n3"], can_restart=True)
    assert out.getvalue() == (
        "n1/s1 was killed (SIGKILL); only n3 is running shard 1: 1 of 3 is not a quorum, so its streams get 503\n"
        "press Enter to restart n1/s1\n"
    )


def test_describes_unnamed_signal() -> None:
    assert describe_exit(-64 - 9) == "was killed (signal 73)"


def test_log_line_is_printed_verbatim(console: ClusterConsole, out: io.StringIO) -> None:
    line = "INFO [bold]not markup[/bold] :smile: /a/path 127.0.0.1 " + "x" * 500
    console.print_log("n2", line)
    assert out.getvalue() == f"n2 | {line}\n"


@pytest.mark.parametrize(
    ("environment", "is_colored"), [({"TERM": "xterm"}, True), ({"TERM": "xterm", "NO_COLOR": "1"}, False)]
)
def test_colors_respect_no_color(
    environment: dict[str, str], is_colored: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("NO_COLOR", "FORCE_COLOR", "COLORTERM", "TERM", "TTY_COMPATIBLE"):
        monkeypatch.delenv(name, raising=False)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    terminal = FakeTerminal()
    ClusterConsole(list(PIDS), terminal, terminal).print_log("n1", "hello")
    assert terminal.getvalue() == ("\x1b[36mn1 | \x1b[0mhello\n" if is_colored else "n1 | hello\n")


def test_ignores_broken_pipe() -> None:
    class Closed(io.StringIO):
        def write(self, _: str) -> int:
            raise BrokenPipeError(32, "Broken pipe")

    out = io.StringIO()
    console = ClusterConsole(list(PIDS), Closed(), out)
    console.print_new_leader("n2", 102)
    console.print_new_leader("n3", 103)
    console.print_log("n1", "still logged")
    assert out.getvalue() == "n1 | still logged\n"
