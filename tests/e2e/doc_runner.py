"""A runner for the code blocks of a Markdown page. ``tests/README.md`` describes how to mark up a page.

All commands of a page run in one bash process, in a scratch directory that stands in for a checkout after
``make serve``. Its ``.venv`` has only the server, so the page must install whatever else it needs. The shell has its
own network, mount and PID namespaces. Commands therefore run exactly as documented, on the default ports, and no
process outlives the page. ``doc_runner.sh`` defines the commands that markers can use.

``python -m tests.e2e.doc_runner PAGE...`` runs pages, and rewrites the outputs that no longer match.
"""

import contextlib
import os
import re
import shlex
import subprocess
import sys
import tempfile
import textwrap
import threading
from collections.abc import Iterator
from pathlib import Path

from tests.support import doc_blocks, npm
from tests.support.doc_blocks import Step
from tests.support.server_process import ROOT

_CHECKOUT = (
    "Makefile",
    "pyproject.toml",
    "README.md",
    "LICENSE",
    "client",
    "cluster",
    "proto",
    "examples",
    "helm",
    "tests",
)
_COMMAND = re.compile(r"^\$ (?P<command>(?:.*\\\n)*.*)\n(?P<output>(?:(?!\$ ).*\n)*)", re.MULTILINE)
_VOLATILE = re.compile(r'(?<="streamCursor":")\d+|(?<=\bpid )\d+|(?!0{16})\d{16}(?=_\d{16})')
"""Values that differ between runs: the cursor, which counts 20-second intervals, process IDs and generations."""
_END_MARKER = "-- end of command, exit status "
_COMMAND_TIMEOUT_S = 600.0
"""The timeout only guards against hangs. Installing Next.js takes more than two minutes on a busy machine."""


class Shell:
    """A bash process that runs commands one at a time."""

    def __init__(self, bash: subprocess.Popen[str]) -> None:
        self._bash = bash

    def run(self, command: str, stdin: str = "", *, check: bool = False) -> str:
        """Run a command and return its output, without trailing whitespace on any line.

        Raises:
            AssertionError: The command timed out, ended the shell, or failed although ``check`` is set.
        """
        assert self._bash.stdin is not None
        assert self._bash.stdout is not None
        self._bash.stdin.write(f"{{ {command}\n}} <<'END_OF_INPUT'\n{stdin}END_OF_INPUT\n")
        self._bash.stdin.write(f"printf '\\n%s\\n' \"{_END_MARKER}$?\"\n")
        self._bash.stdin.flush()
        watchdog = threading.Timer(_COMMAND_TIMEOUT_S, self._bash.kill)
        watchdog.start()
        output = ""
        try:
            for line in self._bash.stdout:
                if line.startswith(_END_MARKER):
                    assert not check or line == f"{_END_MARKER}0\n", f"{command!r} failed:\n{output}"
                    return output.rstrip() + "\n" if output.strip() else ""
                output += line.rstrip() + "\n"
        finally:
            watchdog.cancel()
        raise AssertionError(f"{command!r} timed out or ended the shell:\n{output}")


@contextlib.contextmanager
def open_shell(directory: Path) -> Iterator[Shell]:
    """Start an isolated shell in an empty directory. Leaving the block kills every process that the shell started."""
    for name in _CHECKOUT:
        (directory / name).symlink_to(ROOT / name)
    (directory / "node_modules").mkdir()  # Otherwise npm looks for a project in the parent directories.
    (directory / "path" / "to").mkdir(parents=True)
    (directory / "path" / "to" / "clone").symlink_to(ROOT)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory / ".venv"], check=True)
    # The page must put .venv/bin on PATH itself, as its reader does.
    host_environment = npm.environment()
    paths = [f"{sys.base_prefix}/bin", *os.get_exec_path(host_environment)]
    env = {name: os.environ[name] for name in ("HOME", "LANG") if name in os.environ} | {
        "PATH": os.pathsep.join(path for path in paths if Path(path) != Path(sys.executable).parent),
        "TEST_PYTHON": sys.executable,
        "NPM_COMMAND": shlex.join(npm.commands()[1]),
        "HOST_ENVIRONMENT": shlex.join(f"{name}={value}" for name, value in host_environment.items()),
    }
    command = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child", "bash"]
    with (
        Path("/proc/self/ns/net").open("rb") as host_network,
        subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=directory,
            env=env | {"HOST_NETWORK_FD": str(host_network.fileno())},
            pass_fds=[host_network.fileno()],
            text=True,
        ) as bash,
    ):
        shell = Shell(bash)
        shell.run(f"source '{Path(__file__).with_suffix('.sh')}'", check=True)
        shell.run(".venv/bin/pip install --editable '.[cluster]' && pwd -P > .venv/.serve", check=True)
        yield shell


def output_matches(documented: str, actual: str) -> bool:
    """Return whether the outputs are equal, apart from volatile values and ``...`` wildcards."""
    pattern = ".*".join(map(re.escape, _VOLATILE.sub("0", documented).split("...")))
    return re.fullmatch(pattern, _VOLATILE.sub("0", actual), re.DOTALL) is not None


def run_page(markdown: str, shell: Shell) -> str:
    """Run the commands of a page, and return the page with each outdated output replaced by the actual one."""
    updates: list[tuple[Step, str]] = []
    for step in doc_blocks.parse(markdown):
        if step.is_for_runner:
            try:
                updates += _run_step(step, shell)
            except AssertionError as error:
                error.add_note(f"The step is on line {step.line} of the page.")
                raise
    shell.run("check_interpreters", check=True)
    for block, code in reversed(updates):
        start, end = block.span
        markdown = markdown[:start] + textwrap.indent(code, block.indent) + markdown[end:]
    return markdown


def _run_step(step: Step, shell: Shell) -> Iterator[tuple[Step, str]]:
    """Run a step. If it has an expected output, yield that block with its up-to-date contents."""

    def run_command(match: re.Match[str]) -> str:
        return f"$ {match['command']}\n{_update(match['output'], shell.run(match['command']))}"

    if step.language == "console" and step.is_run:
        output = "".join(shell.run(match["command"]) for match in _COMMAND.finditer(step.code))
        assert re.search(step.command[1], output), f"the output does not match {step.command[1]!r}:\n{output}"
    elif step.language == "console":
        yield step, _COMMAND.sub(run_command, step.code)
    elif step.language == "text":
        yield step, _update(step.code, shell.run(step.argument, check=True))
    else:
        output = shell.run(f"export BLOCK_LANGUAGE={step.language}; {step.argument}", step.code, check=True)
        if step.output:
            yield step.output, _update(step.output.code, output)


def _update(documented: str, actual: str) -> str:
    return documented if output_matches(documented, actual) else actual


def main() -> None:
    for page in map(Path, sys.argv[1:]):
        with tempfile.TemporaryDirectory() as directory, open_shell(Path(directory)) as shell:
            page.write_text(run_page(page.read_text(), shell))


if __name__ == "__main__":
    main()
