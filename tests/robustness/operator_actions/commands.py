"""The ``admin`` commands, as run by an operator who follows the next step that an error names."""

import contextlib
import io
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import NamedTuple
from unittest import mock

from durable_streams_client.cli import main
from tests.robustness.operator_actions import interrupted
from tests.robustness.operator_actions.layouts import REGION, Layout, Storage
from tests.support.server_process import READY_TIMEOUT_S, ROOT, clean_environment, wait_until

MAX_ATTEMPTS = 6
POINTS = {"backup create": 110, "backup delete": 12, "restore": 180, "purge": 4, "repair-bucket": 4}
"""The approximate number of points at which each command can be interrupted. With two shards, it is twice as high."""


class Result(NamedTuple):
    """The exit code of a command, and its standard output and standard error."""

    code: int
    output: str


class Terminal:
    """The runner of commands on one deployment and its repository. It prints each command and its output."""

    def __init__(self, folder: Path, storage: Storage, target: str, check_backups: Callable[[], None]) -> None:
        """Create the terminal. It calls ``check_backups`` whenever Object Lock has stopped a prune."""
        self._folder = folder
        self._storage = storage
        self._repository = storage.repository
        self._check_backups = check_backups
        self._environ = {"DURABLE_STREAMS_TARGET": target}

    def run(self, command: str, *arguments: object) -> Result:
        """Run a command in this process. Repeat it while the node still serves an interrupted backup."""
        words = ["admin", *command.split(), *map(str, arguments)]
        results: list[Result] = []

        def is_accepted() -> bool:
            output = io.StringIO()
            with (
                contextlib.redirect_stdout(output),
                contextlib.redirect_stderr(output),
                mock.patch("os.setpriority"),  # A backup would permanently lower this process's priority.
            ):
                code = main.main(words, environ=self._environ)
            results.append(Result(code, output.getvalue()))
            return "a backup is already in progress" not in output.getvalue()

        wait_until(is_accepted, "the node still serves an interrupted backup")
        self._print(words, results[-1])
        if self._needs_confirmation(results[-1]):
            with mock.patch.dict(os.environ, BACKUP_AWS_REGION=REGION):
                return self.run(command, *arguments)
        return results[-1]

    def _needs_confirmation(self, result: Result) -> bool:
        """Return whether a command asks to confirm that there is only one store, and that is true."""
        return self._storage.layout is not Layout.SEPARATE and "If both are on one store" in result.output

    def interrupt(self, rng: Random, command: str, *arguments: object) -> Result | None:
        """Send SIGKILL or SIGINT to a command at a random point. Return its result if it need not be repeated."""
        signal_number = rng.choice((signal.SIGKILL, signal.SIGKILL, signal.SIGINT))
        point = rng.randrange(POINTS[command] * rng.choice((1, 1, 2)))
        words = ["admin", *command.split(), *map(str, arguments)]
        process = subprocess.run(
            [sys.executable, "-m", interrupted.__name__, str(signal_number.value), str(point), self._folder, *words],
            cwd=ROOT,
            env=clean_environment() | self._environ,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=READY_TIMEOUT_S,
            check=False,
        )
        result = Result(process.returncode, process.stdout)
        self._print([f"({signal_number.name} at point {point})", *words], result)
        assert "Traceback" not in result.output
        if result.code and (interrupted.NOTICE in result.output or self._needs_confirmation(result)):
            return None
        return result

    def complete(self, command: str, *arguments: object) -> None:
        """Run a command until it exits with 0. After each failure, take the next step that the error names."""
        for _ in range(MAX_ATTEMPTS):
            result = self.run(command, *arguments)
            if result.code == 0:
                return
            self._follow_next_step(command, result)
        raise AssertionError(f"{command} still fails after the operator has followed its errors: {result.output}")

    def delete_backups(self, backup_ids: list[str]) -> None:
        """Delete those of the backups that still exist."""
        manifests = self._storage.repository_dir / "backups"
        for _ in range(MAX_ATTEMPTS):
            existing = [name for name in backup_ids if (manifests / f"{name}.json").exists()]
            result = self.run("backup delete", self._repository, *existing)
            if result.code == 0:
                return
            self._follow_next_step("backup delete", result)
        raise AssertionError(f"the backups remain after the operator has followed the errors: {result.output}")

    def _follow_next_step(self, command: str, result: Result) -> None:
        if self._storage.layout is Layout.LOCKED and "after the retention period" in result.output:
            assert "running/" not in result.output, "rule 4: a locked marker is reported as remaining data"
            self._check_backups()
            self._storage.backup_store.end_retention()
        elif advice := re.findall(r"Next step: .*admin backup delete REPOSITORY (.+)", result.output):
            self.delete_backups(" ".join(advice).split())
        elif re.search(r"Next step: .*admin repair-bucket REPOSITORY", result.output) and command != "repair-bucket":
            self.complete("repair-bucket", self._repository)
            wait_until(lambda: "repair-bucket" not in self.run("status").output, "the repaired object is still lost")
        else:
            raise AssertionError(f"{command} exited with {result.code}, and names no usable next step: {result.output}")

    def _print(self, words: list[str], result: Result) -> None:
        text = f"$ {' '.join(words)}\n{result.output}[exit code {result.code}]"
        print(text.replace(f"{self._folder}/", ""))
