"""A runner for the README's tutorials, which executes their ``console`` blocks and fills in the output.

Each tutorial runs in its own shell. ``python -m tests.e2e.readme_runner`` updates README.md in place.

In the three-node tutorial, the ``text`` blocks hold the output of ``cluster up``; the leader is killed and then
restarted by pressing Enter. Actual addresses, process IDs and node names are mapped to those in the README.
"""

import contextlib
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from tests.support.cluster_process import LocalCluster, typed_to
from tests.support.server_process import LOOPBACK, Process, clean_environment, free_ports, running_server

README = Path(__file__).parents[2] / "README.md"
ONE, SHELL, THREE = "## Five minutes\n", "## From a shell\n", "## Three nodes, and one dies\n"
SECURE = "## Keep others out\n"
DEFAULT, SECOND = "http://127.0.0.1:4437", "127.0.0.1:4538"
_BLOCK = re.compile(r"(?P<begin>^```(?P<kind>console|text)\n)(?P<block>.*?)(?=^```$)", re.DOTALL | re.MULTILINE)
_MARK = "-- next command --"


def masked(text: str) -> str:
    """Remove the parts of the output that vary between runs.

    These are the cursor (a count of 20-second intervals), the elected leader, and the batching of appends into SSE
    events.
    """
    text = re.sub(r'"streamCursor":"\d+"', '"streamCursor":"N"', text)
    text = re.sub(r"^n\d is now the leader", "nX is now the leader", text, flags=re.MULTILINE)
    return re.sub(r"\ndata:(?!\{)", "", text)


def commands(block: str) -> list[str]:
    """Return the commands of a block, which are the lines with a ``$`` prompt."""
    return [line[2:] for line in block.splitlines() if line.startswith("$ ")]


def section(readme: str, heading: str) -> str:
    """Return the text from ``heading`` up to the next second-level heading."""
    start = readme.index(heading)
    end = readme.find("\n## ", start)
    return readme[start : end if end >= 0 else None]


class Shell:
    """A bash process that runs commands one at a time."""

    def __init__(self, folder: Path) -> None:
        self._errors = folder / "shell.log"
        with self._errors.open("wb") as errors:
            self._bash = subprocess.Popen(
                ["bash", "-u"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, cwd=folder
            )

    def run(self, command: str) -> str:
        """Run a command and return its output without trailing newlines."""
        assert self._bash.stdin is not None
        assert self._bash.stdout is not None
        self._bash.stdin.write(f"{command}\necho; echo '{_MARK}'\n".encode())
        self._bash.stdin.flush()
        printed = ""
        for line in self._bash.stdout:
            if line.decode() == f"{_MARK}\n":
                break
            printed += line.decode()
        return printed.replace("\r\n", "\n").removesuffix("\n").rstrip("\n")

    def close(self) -> None:
        self._bash.communicate()
        errors = self._errors.read_text()
        assert not errors, errors


def fill(part: str, shell: Shell, names: Mapping[str, str], said: Callable[[int], str]) -> str:
    """Run the commands in a Markdown section and return the section with their actual output.

    Args:
        part: The Markdown text.
        shell: The shell that runs the commands.
        names: A mapping from documented values, such as ports, to actual values.
        said: A function that returns the content of a ``text`` block, given its 1-based index among all blocks.
    """
    number = 0
    back = {real: name for name, real in names.items()}

    def filled(match: re.Match[str]) -> str:
        nonlocal number
        number += 1
        if match["kind"] == "text":
            return match["begin"] + in_order(renamed(said(number), back))
        shown = ""
        for each in commands(match["block"]):
            printed = renamed(shell.run(renamed(each, names)), back)
            shown += f"$ {each}\n" + (f"{printed}\n" if printed else "")
        return match["begin"] + shown

    return _BLOCK.sub(filled, part)


def renamed(text: str, names: Mapping[str, str]) -> str:
    return re.sub(r"\b(?:" + "|".join(map(re.escape, names)) + r")\b", lambda match: names[match[0]], text)


def in_order(text: str) -> str:
    """Sort the rows of the node table by their documented names."""
    rows = re.compile(r"(?:^  n\d  .*\n)+", re.MULTILINE)
    return rows.sub(lambda match: "".join(sorted(match[0].splitlines(keepends=True))), text)


@contextlib.contextmanager
def shell_in(folder: Path) -> Iterator[Shell]:
    shell = Shell(folder)
    try:
        yield shell
    finally:
        shell.close()


def play_one(readme: str) -> str:
    """Run the single-node tutorial."""
    part = section(readme, ONE)
    with tempfile.TemporaryDirectory() as folder, running_server() as server, shell_in(Path(folder)) as shell:
        return fill(part, shell, {DEFAULT: server.url}, lambda _: "")


def play_shell(readme: str) -> str:
    """Run the CLI tutorial against two independent nodes."""
    part = section(readme, SHELL)
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        one, other = (stack.enter_context(running_server()) for _ in range(2))
        shell = stack.enter_context(shell_in(folder))
        # Use the CLI of this virtual environment, not another installed one.
        shell.run(f"export PATH={Path(sys.executable).parent}:$PATH")
        shell.run(f"export PYTHONPATH={clean_environment()['PYTHONPATH']}")
        shell.run(f"export DURABLE_STREAMS_TARGET={LOOPBACK}:{one.ports['grpc']}")
        return fill(part, shell, {SECOND: f"{LOOPBACK}:{other.ports['grpc']}"}, lambda _: "")


def play_three(readme: str) -> str:
    """Run the three-node failover tutorial."""
    part = section(readme, THREE)
    with tempfile.TemporaryDirectory() as folder:
        cluster = LocalCluster(Path(folder))
        with typed_to(cluster) as process, shell_in(Path(folder)) as shell:
            names, leader = _names(part, cluster)

            def said(number: int) -> str:
                if number == 1:
                    return _first_screen(process)
                process.wait_line(r"n\d is now the leader")
                noticed = "\n".join(process.said_after("ready ")) + "\n"
                process.type("\n")
                process.wait_line(f"{leader} restarted")
                return noticed

            return fill(part, shell, names, said)


def play_secure(readme: str) -> str:
    """Run the security tutorial, which starts its own node."""
    ports = {"4437": str(free_ports(1)[0])}
    with tempfile.TemporaryDirectory() as folder, shell_in(Path(folder)) as shell:
        shell.run(f"shopt -s expand_aliases; export PATH={Path(sys.executable).parent}:$PATH")
        shell.run(
            f"export PYTHONPATH={clean_environment()['PYTHONPATH']} DURABLE_STREAMS_HTTP={LOOPBACK}:{ports['4437']}"
        )
        shell.run("".join(f"export DURABLE_STREAMS_{each}={LOOPBACK}:0; " for each in ("GRPC", "PEER", "OPS")))
        try:
            return fill(section(readme, SECURE), shell, ports, lambda _: "")
        finally:
            shell.run("kill %1; wait")


def _first_screen(process: Process) -> str:
    said = process.said_after("starting ")[1:-1]
    return "\n".join(said[: said.index("try it in another terminal, on any node:") - 1]) + "\n"


def _names(part: str, cluster: LocalCluster) -> tuple[dict[str, str], str]:
    """Return a mapping from the README's node names, addresses and PIDs to the actual ones, and the leader's name."""
    shown = re.findall(r"^  (n\d)  http://(\S+)  pid (\d+)(  leader)?$", part, re.MULTILINE)
    leader = cluster.leader()
    others = iter(name for name in cluster.names if name != leader)
    pairs: dict[str, str] = {}
    for name, address, pid, leads in shown:
        real = leader if leads else next(others)
        url = cluster.urls[cluster.names.index(real)]
        pairs |= {name: real, address: url.removeprefix("http://"), pid: str(cluster.pids[real])}
    return pairs, leader


TOURS = {ONE: play_one, SHELL: play_shell, THREE: play_three, SECURE: play_secure}


def play(readme: str) -> str:
    """Return ``readme`` with the output of each tutorial replaced by the actual output."""
    for heading, tour in TOURS.items():
        readme = readme.replace(section(readme, heading), tour(readme))
    return readme


if __name__ == "__main__":
    README.write_text(play(README.read_text()))
