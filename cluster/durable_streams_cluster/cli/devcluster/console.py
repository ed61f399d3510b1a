"""The terminal output of a local cluster: node logs, prefixed with the node's name, and status messages.

Status messages and the ``ready`` line go to standard output, and logs go to standard error. Rich disables colors if the
output is not a terminal or ``NO_COLOR`` is set.
"""

import signal
from collections.abc import Mapping, Sequence
from typing import TextIO

from rich.console import Console
from rich.text import Text

from durable_streams_cluster.cli.devcluster.plan import SIZE_LABELS, ClusterPlan, LocalNode

_NODE_STYLES = ("cyan", "magenta", "yellow", "green", "blue")
_HIGHLIGHT_STYLE = "bold"
_ERROR_STYLE = "bold red"

Segment = str | tuple[str, str]
"""Plain text, or a pair of text and style."""


class ClusterConsole:
    """The standard output and standard error of ``cluster up``. Output to a closed pipe is discarded."""

    def __init__(self, names: Sequence[str], out: TextIO, err: TextIO) -> None:
        self._styles = dict(zip(names, _NODE_STYLES, strict=False))
        self._out = _create_console(out)
        self._err = _create_console(err)

    # --- Cluster events

    def print_starting(self, plan: ClusterPlan, note: str = "") -> None:
        """Announce the start of the cluster, before the first log line."""
        self._print(f"starting {_describe_size(plan)}, data in {plan.data_dir}/ ...")
        if note:
            self._print(note)

    def print_ready(self, plan: ClusterPlan, pids: Mapping[str, int], leaders: Sequence[str], console_url: str) -> None:
        """Print the startup banner and the ready line.

        Args:
            plan: The cluster.
            pids: The ID of each running process, by label.
            leaders: The label of each shard's leader. Empty for a shard that has none.
            console_url: Empty if the web console is off.
        """
        nodes = plan.nodes
        self._print("")
        self._print(
            (f"{_describe_size(plan)} ready on this machine", _HIGHLIGHT_STYLE), f": {_describe_durability(plan)}"
        )
        self._print("")
        for node in plan.processes:
            role = "  leader" if node.label in leaders else ""
            self._print(
                "  ", self._styled_name(node.label), f"  {node.url}  pid {pids[node.label]}", (role, _HIGHLIGHT_STYLE)
            )
        if console_url:
            self._print(f"\nweb console:  {console_url}")
        first, second, third = (nodes * 3)[:3]
        curl = "curl -i"
        text = "-H 'Content-Type: text/plain'"
        self._print("\ntry it in another terminal, on any node:")
        self._print(f"  {curl} -X PUT  {first.url}/v1/stream/hello {text}")
        self._print(f"  {curl} -X POST {second.url}/v1/stream/hello {text} -d 'first'")
        self._print(f"  {curl} '{third.url}/v1/stream/hello?offset=-1'")
        if len(nodes) > 1:
            leader = "the leader" if plan.shards == 1 else "the leader of shard 0"
            label, victim = (leader, leaders[0]) if leaders[0] in pids else ("a node", plan.processes[0].label)
            self._print(f"\nkill {label} to test failover:  kill -9 {pids[victim]}")
        self._print("press Ctrl-C to stop all nodes" if len(nodes) > 1 else "\npress Ctrl-C to stop the node")
        self._print(ready_line(plan, pids))

    def print_new_leader(self, name: str, pid: int) -> None:
        """Report a new leader and the command that kills it."""
        self._print(self._styled_name(name), (" is now the leader", _HIGHLIGHT_STYLE), f"; to kill it: kill -9 {pid}")

    def print_all_running(self) -> None:
        """Report that a restart request found no stopped node."""
        self._print("all nodes are running")

    def print_stopping(self, names: Sequence[str]) -> None:
        """Report the start of a graceful shutdown."""
        if names:
            self._print((f"stopping {_join_names(names)}; press Ctrl-C again to kill", _HIGHLIGHT_STYLE))

    def print_all_exited(self) -> None:
        """Report that every node has exited."""
        self._print(("all nodes have exited", _ERROR_STYLE))

    # --- Node events

    def print_log(self, name: str, line: str) -> None:
        """Print one line of a node's log."""
        self._print(self._styled_name(f"{name} | ", name), line, is_log=True)

    def print_restarted(self, node: LocalNode, pid: int) -> None:
        """Report that a restarted node is ready."""
        self._print(self._styled_name(node.label), (" restarted", _HIGHLIGHT_STYLE), f": {node.url}, pid {pid}")

    def print_exited(
        self, plan: ClusterPlan, node: LocalNode, code: int, running: Sequence[str], *, can_restart: bool
    ) -> None:
        """Report an unexpected exit, its effect on the quorum of the ``running`` members, and how to restart."""
        self._print(
            self._styled_name(node.label),
            (f" {describe_exit(code)}", _ERROR_STYLE),
            f"; {_describe_quorum(plan, node.shard, running)}",
        )
        if can_restart:
            self._print(f"press Enter to restart {node.label}")
        else:
            self._print(f"to restart it: durable-streams {' '.join(plan.arguments(node))}")

    def print_stopped(self, name: str, code: int) -> None:
        """Report a node's exit during shutdown."""
        self._print(self._styled_name(name), " stopped" if code == 0 else (f" {describe_exit(code)}", _ERROR_STYLE))

    def print_killed(self, name: str) -> None:
        """Report that a node was killed during shutdown."""
        self._print(self._styled_name(name), (" did not stop in time and was killed", _ERROR_STYLE))

    # --- Output

    def _styled_name(self, text: str, name: str | None = None) -> Segment:
        return text, self._styles.get((name or text).partition("/")[0], "")  # All shards of a node have its color.

    def _print(self, *parts: Segment, is_log: bool = False) -> None:
        console = self._err if is_log else self._out
        try:
            console.print(Text.assemble(*parts), soft_wrap=True)
        except OSError:
            console.quiet = True  # The reader has closed the pipe. The nodes keep running.


def ready_line(plan: ClusterPlan, pids: Mapping[str, int]) -> str:
    """Return the ready line.

    Lists are in node order. ``ops`` and ``pids`` have an entry for each shard of each node. ``data=`` comes last
    because it may contain spaces.
    """
    fields = ["ready", f"http={','.join(node.address('http') for node in plan.nodes)}"]
    fields.append(f"ops={','.join(node.address('ops') for node in plan.processes)}")
    fields.append(f"nodes={','.join(node.name for node in plan.nodes)}")
    if plan.shards > 1:
        fields.append(f"shards={plan.shards}")
    fields.append(f"pids={','.join(str(pids.get(node.label, '')) for node in plan.processes)}")
    return " ".join([*fields, f"data={plan.data_dir}"])


def describe_exit(code: int) -> str:
    """Describe a process's exit code. A negative code is the negated number of the signal that killed it."""
    if code < 0:
        try:
            name = signal.Signals(-code).name
        except ValueError:
            name = f"signal {-code}"
        return f"was killed ({name})"
    descriptions = {0: "shut down cleanly", 2: "could not start (exit code 2): see its last log line"}
    return descriptions.get(code, f"failed (exit code {code}): see its last log line")


def _describe_size(plan: ClusterPlan) -> str:
    return SIZE_LABELS[len(plan.nodes)] + (f" with {plan.shards} shards" if plan.shards > 1 else "")


def _describe_durability(plan: ClusterPlan) -> str:
    count = len(plan.nodes)
    if count == 1:
        return "acknowledged writes survive kill -9 and power loss"
    tolerated = {1: "any one", 2: "any two"}[count - plan.quorum]
    return f"acknowledged writes are on {plan.quorum} of {count} nodes, so {tolerated} can fail"


def _describe_quorum(plan: ClusterPlan, shard: int | None, running: Sequence[str]) -> str:
    count = len(plan.nodes)
    scope, effect = ("", "requests will time out") if shard is None else (f" shard {shard}", "its streams get 503")
    if not running:
        return f"no node is running{scope}, but no acknowledged write is lost"
    names, verb = (_join_names(running), "are") if len(running) > 1 else (running[0], "is")
    if len(running) >= plan.quorum:
        return f"{names} {verb} still running{scope}: {len(running)} of {count} is a quorum"
    return f"only {names} {verb} running{scope}: {len(running)} of {count} is not a quorum, so {effect}"


def _join_names(names: Sequence[str]) -> str:
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))


class _Console(Console):
    """A Rich console that ignores a broken pipe. The default exits the process without stopping the nodes."""

    def on_broken_pipe(self) -> None:
        self.quiet = True


def _create_console(stream: TextIO) -> Console:
    return _Console(file=stream, highlight=False, markup=False, emoji=False)
