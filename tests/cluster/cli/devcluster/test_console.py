"""Tests for the terminal output of ``cluster up``."""

import io

import pytest

from durable_streams_cluster.cli.devcluster.console import Screen, ready_line, reason
from durable_streams_cluster.cli.devcluster.plan import plan

THREE = plan(3, "./data", 4437)
PIDS = {"n1": 11, "n2": 12, "n3": 13}
FIRST = """\

three nodes ready on this machine: acknowledged writes are on 2 of 3 nodes, so any one can fail

  n1  http://127.0.0.1:4437  pid 11
  n2  http://127.0.0.1:4447  pid 12  leader
  n3  http://127.0.0.1:4457  pid 13

try it in another terminal, on any node:
  curl -i -X PUT  http://127.0.0.1:4437/v1/stream/hello -H 'Content-Type: text/plain'
  curl -i -X POST http://127.0.0.1:4447/v1/stream/hello -H 'Content-Type: text/plain' -d 'first'
  curl -i 'http://127.0.0.1:4457/v1/stream/hello?offset=-1'

kill the leader to test failover:  kill -9 12
press Ctrl-C to stop all nodes
ready http=127.0.0.1:4437,127.0.0.1:4447,127.0.0.1:4457 ops=127.0.0.1:4440,127.0.0.1:4450,127.0.0.1:4460 \
nodes=n1,n2,n3 pids=11,12,13 data=./data
"""


class Terminal(io.StringIO):
    """A text buffer that reports itself as a terminal."""

    def isatty(self) -> bool:
        return True


@pytest.fixture
def out() -> io.StringIO:
    return io.StringIO()


@pytest.fixture
def console(out: io.StringIO) -> Screen:
    return Screen(list(PIDS), out, out)


def test_the_first_screen(console: Screen, out: io.StringIO) -> None:
    console.ready(THREE, PIDS, "n2")
    assert out.getvalue() == FIRST


def test_the_first_screen_of_one_node(console: Screen, out: io.StringIO) -> None:
    console.ready(plan(1, "d", 80), {"n1": 11}, "n1")
    said = out.getvalue()
    assert "one node ready on this machine: acknowledged writes survive kill -9 and power loss" in said
    assert "kill -9 11" not in said
    assert said.endswith(
        "\npress Ctrl-C to stop the node\nready http=127.0.0.1:80 ops=127.0.0.1:83 nodes=n1 pids=11 data=d\n"
    )


def test_without_a_leader_any_node_is_offered_to_be_killed(console: Screen, out: io.StringIO) -> None:
    console.ready(THREE, PIDS, "")
    assert "kill a node to test failover:  kill -9 11" in out.getvalue()
    assert "  leader" not in out.getvalue()


def test_the_ready_line_holds_a_place_for_a_node_that_died_meanwhile() -> None:
    assert " pids=11,,13 " in ready_line(THREE, {"n1": 11, "n3": 13})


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
def test_why_a_node_ended_and_what_that_means(
    code: int, running: list[str], expected: str, console: Screen, out: io.StringIO
) -> None:
    console.ended(THREE, THREE.nodes[0], code, running, can_start=True)
    assert expected in out.getvalue()
    assert out.getvalue().endswith("\npress Enter to restart n1\n")


def test_five_nodes_go_on_without_two(console: Screen, out: io.StringIO) -> None:
    five = plan(5, "d", 4437)
    console.ended(five, five.nodes[4], -9, ["n1", "n2", "n3"], can_start=True)
    assert "; n1, n2 and n3 are still running: 3 of 5 is a quorum\n" in out.getvalue()


def test_where_nobody_can_press_enter_the_command_is_said(console: Screen, out: io.StringIO) -> None:
    console.ended(THREE, THREE.nodes[1], -9, ["n1", "n3"], can_start=False)
    assert "to restart it: durable-streams serve --node n2 --data-dir ./data/n2 --http 127.0.0.1:4447" in (
        out.getvalue()
    )


def test_reasons_of_signals_without_a_name() -> None:
    assert reason(-64 - 9) == "was killed (signal 73)"


def test_a_log_line_is_not_changed_nor_wrapped(console: Screen, out: io.StringIO) -> None:
    line = "INFO [bold]not markup[/bold] :smile: /a/path 127.0.0.1 " + "x" * 500
    console.log("n2", line)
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
    terminal = Terminal()
    Screen(list(PIDS), terminal, terminal).log("n1", "hello")
    assert terminal.getvalue() == ("\x1b[36mn1 | \x1b[0mhello\n" if is_colored else "n1 | hello\n")


def test_a_reader_that_went_away_is_not_missed() -> None:
    class Closed(io.StringIO):
        def write(self, _: str) -> int:
            raise BrokenPipeError(32, "Broken pipe")

    out = io.StringIO()
    console = Screen(list(PIDS), Closed(), out)
    console.leads("n2")
    console.leads("n3")
    console.log("n1", "still logged")
    assert out.getvalue() == "n1 | still logged\n"
