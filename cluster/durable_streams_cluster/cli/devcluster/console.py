"""The terminal output of a local cluster: node logs, prefixed with the node's name, and status messages.

Status messages and the ``ready`` line go to standard output, and logs go to standard error. Rich disables colors if the
output is not a terminal or ``NO_COLOR`` is set.
"""

import signal
from collections.abc import Mapping, Sequence
from typing import TextIO

from rich.console import Console
from rich.text import Text

from durable_streams_cluster.cli.devcluster.plan import COUNTS, LocalNode, Plan

_STYLES = ("cyan", "magenta", "yellow", "green", "blue")
_NEWS = "bold"
_BAD = "bold red"

Part = str | tuple[str, str]
"""Plain text, or a pair of text and style."""


class Screen:
    """The standard output and standard error of ``cluster up``. Output to a closed pipe is discarded."""

    def __init__(self, names: Sequence[str], out: TextIO, err: TextIO) -> None:
        self._style = dict(zip(names, _STYLES, strict=False))
        self._out = _console(out)
        self._err = _console(err)

    # --- Cluster events

    def starting(self, plan: Plan, note: str = "") -> None:
        """Announce the start of the cluster, before the first log line."""
        self._print(self._out, f"starting {COUNTS[len(plan.nodes)]}, data in {plan.data_dir}/ ...")
        if note:
            self._print(self._out, note)

    def ready(self, plan: Plan, pids: Mapping[str, int], leader: str) -> None:
        """Print the startup banner and the ready line. ``leader`` is empty if there is no leader."""
        nodes = plan.nodes
        self._print(self._out, "")
        self._print(self._out, (f"{COUNTS[len(nodes)]} ready on this machine", _NEWS), f": {_survives(plan)}")
        self._print(self._out, "")
        for node in nodes:
            leads = "  leader" if node.name == leader else ""
            self._print(self._out, "  ", self._name(node.name), f"  {node.url}  pid {pids[node.name]}", (leads, _NEWS))
        first, second, third = (nodes * 3)[:3]
        curl, text = "curl -i", "-H 'Content-Type: text/plain'"
        self._print(self._out, "\ntry it in another terminal, on any node:")
        self._print(self._out, f"  {curl} -X PUT  {first.url}/v1/stream/hello {text}")
        self._print(self._out, f"  {curl} -X POST {second.url}/v1/stream/hello {text} -d 'first'")
        self._print(self._out, f"  {curl} '{third.url}/v1/stream/hello?offset=-1'")
        if len(nodes) > 1:
            what, victim = ("the leader", leader) if leader in pids else ("a node", first.name)
            self._print(self._out, f"\nkill {what} to test failover:  kill -9 {pids[victim]}")
        self._print(
            self._out, "press Ctrl-C to stop all nodes" if len(nodes) > 1 else "\npress Ctrl-C to stop the node"
        )
        self._print(self._out, ready_line(plan, pids))

    def leads(self, name: str) -> None:
        """Report a new leader."""
        self._print(self._out, self._name(name), (" is now the leader", _NEWS))

    def all_run(self) -> None:
        """Report that a restart request found no stopped node."""
        self._print(self._out, "all nodes are running")

    def stopping(self, names: Sequence[str]) -> None:
        """Report the start of a graceful shutdown."""
        if names:
            self._print(self._out, (f"stopping {_list(names)}; press Ctrl-C again to kill", _NEWS))

    def nobody_left(self) -> None:
        """Report that every node has exited."""
        self._print(self._out, ("all nodes have exited", _BAD))

    # --- Node events

    def log(self, name: str, line: str) -> None:
        """Print one line of a node's log."""
        self._print(self._err, self._name(f"{name} | ", name), line)

    def back(self, node: LocalNode, pid: int) -> None:
        """Report that a restarted node is ready."""
        self._print(self._out, self._name(node.name), (" restarted", _NEWS), f": {node.url}, pid {pid}")

    def ended(self, plan: Plan, node: LocalNode, code: int, up: Sequence[str], *, can_start: bool) -> None:
        """Report a node's unexpected exit, its effect on the quorum, and how to restart the node."""
        self._print(self._out, self._name(node.name), (f" {reason(code)}", _BAD), f"; {_consequence(plan, up)}")
        if can_start:
            self._print(self._out, f"press Enter to restart {node.name}")
        else:
            self._print(self._out, f"to restart it: durable-streams {' '.join(plan.arguments(node))}")

    def stopped(self, name: str, code: int) -> None:
        """Report a node's exit during shutdown."""
        self._print(self._out, self._name(name), " stopped" if code == 0 else (f" {reason(code)}", _BAD))

    def forced(self, name: str) -> None:
        """Report that a node was killed during shutdown."""
        self._print(self._out, self._name(name), (" did not stop in time and was killed", _BAD))

    # --- Output

    def _name(self, text: str, name: str | None = None) -> Part:
        return text, self._style.get(name or text, "")

    def _print(self, console: Console, *parts: Part) -> None:
        try:
            console.print(Text.assemble(*parts), soft_wrap=True)
        except OSError:
            console.quiet = True  # The reader has closed the pipe. The nodes keep running.


def ready_line(plan: Plan, pids: Mapping[str, int]) -> str:
    """Return the ready line. Lists are in node order, and ``data=`` comes last because it may contain spaces."""
    words = ["ready"]
    words += [f"{each}={','.join(node.address(each) for node in plan.nodes)}" for each in ("http", "ops")]
    words.append(f"nodes={','.join(node.name for node in plan.nodes)}")
    words.append(f"pids={','.join(str(pids.get(node.name, '')) for node in plan.nodes)}")
    return " ".join([*words, f"data={plan.data_dir}"])


def reason(code: int) -> str:
    """Describe a process's exit code. A negative code is the negated number of the signal that killed it."""
    if code < 0:
        try:
            name = signal.Signals(-code).name
        except ValueError:
            name = f"signal {-code}"
        return f"was killed ({name})"
    meaning = {0: "shut down cleanly", 2: "could not start (exit code 2): see its last log line"}
    return meaning.get(code, f"failed (exit code {code}): see its last log line")


def _survives(plan: Plan) -> str:
    count = len(plan.nodes)
    if count == 1:
        return "acknowledged writes survive kill -9 and power loss"
    lost = {1: "any one", 2: "any two"}[count - plan.majority]
    return f"acknowledged writes are on {plan.majority} of {count} nodes, so {lost} can fail"


def _consequence(plan: Plan, up: Sequence[str]) -> str:
    count = len(plan.nodes)
    if not up:
        return "no node is running, but no acknowledged write is lost"
    rest, verb = (_list(up), "are") if len(up) > 1 else (up[0], "is")
    if len(up) >= plan.majority:
        return f"{rest} {verb} still running: {len(up)} of {count} is a quorum"
    return f"only {rest} {verb} running: {len(up)} of {count} is not a quorum, so requests will time out"


def _list(names: Sequence[str]) -> str:
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))


class _Console(Console):
    """A Rich console that ignores a broken pipe. The default exits the process without stopping the nodes."""

    def on_broken_pipe(self) -> None:
        self.quiet = True


def _console(stream: TextIO) -> Console:
    return _Console(file=stream, highlight=False, markup=False, emoji=False)
