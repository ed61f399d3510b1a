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

from tests.support.cluster_process import LocalCluster, running_interactively
from tests.support.server_process import LOOPBACK, Process, clean_environment, free_ports, running_server

README = Path(__file__).parents[2] / "README.md"
SINGLE_NODE_HEADING, CLI_HEADING, CLUSTER_HEADING = (
    "## Five minutes\n",
    "## From a shell\n",
    "## Three nodes, and one dies\n",
)
SECURITY_HEADING = "## Keep others out\n"
DEFAULT_URL, SECOND_TARGET = "http://127.0.0.1:4437", "127.0.0.1:4538"
_BLOCK = re.compile(r"(?P<begin>^```(?P<kind>console|text)\n)(?P<block>.*?)(?=^```$)", re.DOTALL | re.MULTILINE)
_END_MARKER = "-- next command --"


def normalize_output(text: str) -> str:
    """Remove the parts of the output that vary between runs.

    These are the cursor (a count of 20-second intervals), the elected leader, and the batching of appends into SSE
    events.
    """
    text = re.sub(r'"streamCursor":"\d+"', '"streamCursor":"N"', text)
    text = re.sub(r"^n\d is now the leader", "nX is now the leader", text, flags=re.MULTILINE)
    return re.sub(r"\ndata:(?!\{)", "", text)


def parse_commands(block: str) -> list[str]:
    """Return the commands of a block, which are the lines with a ``$`` prompt."""
    return [line[2:] for line in block.splitlines() if line.startswith("$ ")]


def get_section(readme: str, heading: str) -> str:
    """Return the text from ``heading`` up to the next second-level heading."""
    start = readme.index(heading)
    end = readme.find("\n## ", start)
    return readme[start : end if end >= 0 else None]


class Shell:
    """A bash process that runs commands one at a time."""

    def __init__(self, directory: Path) -> None:
        self._errors = directory / "shell.log"
        with self._errors.open("wb") as errors:
            self._bash = subprocess.Popen(
                ["bash", "-u"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, cwd=directory
            )

    def run(self, command: str) -> str:
        """Run a command and return its output without trailing newlines."""
        assert self._bash.stdin is not None
        assert self._bash.stdout is not None
        self._bash.stdin.write(f"{command}\necho; echo '{_END_MARKER}'\n".encode())
        self._bash.stdin.flush()
        printed = ""
        for line in self._bash.stdout:
            if line.decode() == f"{_END_MARKER}\n":
                break
            printed += line.decode()
        return printed.replace("\r\n", "\n").removesuffix("\n").rstrip("\n")

    def close(self) -> None:
        self._bash.communicate()
        errors = self._errors.read_text()
        assert not errors, errors


def fill_in_output(
    markdown: str, shell: Shell, substitutions: Mapping[str, str], text_block: Callable[[int], str]
) -> str:
    """Run the commands in a Markdown section and return the section with their actual output.

    Args:
        markdown: The Markdown text.
        shell: The shell that runs the commands.
        substitutions: A mapping from documented values, such as ports, to actual values.
        text_block: A function that returns the content of a ``text`` block, given its 1-based index among all blocks.
    """
    number = 0
    inverse = {actual: name for name, actual in substitutions.items()}

    def render_block(match: re.Match[str]) -> str:
        nonlocal number
        number += 1
        if match["kind"] == "text":
            return match["begin"] + sort_node_rows(substitute(text_block(number), inverse))
        rendered = ""
        for command in parse_commands(match["block"]):
            printed = substitute(shell.run(substitute(command, substitutions)), inverse)
            rendered += f"$ {command}\n" + (f"{printed}\n" if printed else "")
        return match["begin"] + rendered

    return _BLOCK.sub(render_block, markdown)


def substitute(text: str, substitutions: Mapping[str, str]) -> str:
    return re.sub(
        r"\b(?:" + "|".join(map(re.escape, substitutions)) + r")\b", lambda match: substitutions[match[0]], text
    )


def sort_node_rows(text: str) -> str:
    """Sort the rows of the node table by their documented names."""
    rows = re.compile(r"(?:^  n\d  .*\n)+", re.MULTILINE)
    return rows.sub(lambda match: "".join(sorted(match[0].splitlines(keepends=True))), text)


@contextlib.contextmanager
def open_shell(directory: Path) -> Iterator[Shell]:
    shell = Shell(directory)
    try:
        yield shell
    finally:
        shell.close()


def run_single_node_tutorial(readme: str) -> str:
    """Run the single-node tutorial."""
    markdown = get_section(readme, SINGLE_NODE_HEADING)
    with tempfile.TemporaryDirectory() as directory, running_server() as server, open_shell(Path(directory)) as shell:
        return fill_in_output(markdown, shell, {DEFAULT_URL: server.url}, lambda _: "")


def run_cli_tutorial(readme: str) -> str:
    """Run the CLI tutorial against two independent nodes."""
    markdown = get_section(readme, CLI_HEADING)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        first, second = (stack.enter_context(running_server()) for _ in range(2))
        shell = stack.enter_context(open_shell(directory))
        # Use the CLI of this virtual environment, not another installed one.
        shell.run(f"export PATH={Path(sys.executable).parent}:$PATH")
        shell.run(f"export PYTHONPATH={clean_environment()['PYTHONPATH']}")
        shell.run(f"export DURABLE_STREAMS_TARGET={LOOPBACK}:{first.ports['grpc']}")
        return fill_in_output(markdown, shell, {SECOND_TARGET: f"{LOOPBACK}:{second.ports['grpc']}"}, lambda _: "")


def run_cluster_tutorial(readme: str) -> str:
    """Run the three-node failover tutorial."""
    markdown = get_section(readme, CLUSTER_HEADING)
    with tempfile.TemporaryDirectory() as directory:
        cluster = LocalCluster(Path(directory))
        with running_interactively(cluster) as process, open_shell(Path(directory)) as shell:
            substitutions, leader = _build_substitutions(markdown, cluster)

            def text_block(number: int) -> str:
                if number == 1:
                    return _startup_output(process)
                process.wait_line(r"n\d is now the leader")
                failover_output = "\n".join(process.lines_after("ready ")) + "\n"
                process.write_stdin("\n")
                process.wait_line(f"{leader} restarted")
                return failover_output

            return fill_in_output(markdown, shell, substitutions, text_block)


def run_security_tutorial(readme: str) -> str:
    """Run the security tutorial, which starts its own node."""
    ports = {"4437": str(free_ports(1)[0])}
    with tempfile.TemporaryDirectory() as directory, open_shell(Path(directory)) as shell:
        shell.run(f"shopt -s expand_aliases; export PATH={Path(sys.executable).parent}:$PATH")
        shell.run(
            f"export PYTHONPATH={clean_environment()['PYTHONPATH']} DURABLE_STREAMS_HTTP={LOOPBACK}:{ports['4437']}"
        )
        shell.run("".join(f"export DURABLE_STREAMS_{listener}={LOOPBACK}:0; " for listener in ("GRPC", "PEER", "OPS")))
        try:
            return fill_in_output(get_section(readme, SECURITY_HEADING), shell, ports, lambda _: "")
        finally:
            shell.run("kill %1; wait")


def _startup_output(process: Process) -> str:
    lines = process.lines_after("starting ")[1:-1]
    return "\n".join(lines[: lines.index("try it in another terminal, on any node:") - 1]) + "\n"


def _build_substitutions(markdown: str, cluster: LocalCluster) -> tuple[dict[str, str], str]:
    """Return a mapping from the README's node names, addresses and PIDs to the actual ones, and the leader's name."""
    documented = re.findall(r"^  (n\d)  http://(\S+)  pid (\d+)(  leader)?$", markdown, re.MULTILINE)
    leader = cluster.leader()
    others = iter(name for name in cluster.names if name != leader)
    pairs: dict[str, str] = {}
    for name, address, pid, is_leader in documented:
        actual = leader if is_leader else next(others)
        url = cluster.urls[cluster.names.index(actual)]
        pairs |= {name: actual, address: url.removeprefix("http://"), pid: str(cluster.pids[actual])}
    return pairs, leader


TUTORIALS = {
    SINGLE_NODE_HEADING: run_single_node_tutorial,
    CLI_HEADING: run_cli_tutorial,
    CLUSTER_HEADING: run_cluster_tutorial,
    SECURITY_HEADING: run_security_tutorial,
}


def update_readme(readme: str) -> str:
    """Return ``readme`` with the output of each tutorial replaced by the actual output."""
    for heading, tutorial in TUTORIALS.items():
        readme = readme.replace(get_section(readme, heading), tutorial(readme))
    return readme


if __name__ == "__main__":
    README.write_text(update_readme(README.read_text()))
