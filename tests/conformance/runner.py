"""Runner for the official suite, with a strict count of the tests that passed."""

import dataclasses
import json
import os
import signal
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from tests.support import npm

HERE = Path(__file__).parent
EXPECTED_TESTS = 338
SETTINGS: dict[str, Any] = {"long_poll_timeout": "500ms", "webhooks_allow": "http://127.0.0.1:*"}
"""Settings that the server under test needs. The suite's webhook receivers listen on loopback."""
TIMEOUT_S = 900.0
OFFICIAL_SUITE = HERE / "suite.test.mjs"


@dataclasses.dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one run. It is green only if exactly the expected number of tests passed, with no other errors."""

    expected: int
    passed: int
    failed: int
    skipped: int
    problems: tuple[str, ...]
    slowest: tuple[tuple[int, str], ...]
    seconds: float

    @property
    def green(self) -> bool:
        return self.passed == self.expected and not (self.failed or self.skipped or self.problems)

    def __str__(self) -> str:
        skipped = f", {self.skipped} skipped" if self.skipped else ""
        return f"conformance: {self.passed} passed, {self.failed} failed{skipped}"


def run(
    url: str, *, suite: Path = OFFICIAL_SUITE, expected: int = EXPECTED_TESTS, timeout_s: float = TIMEOUT_S
) -> Outcome:
    """Run a suite against a server. Only the harness's own tests pass a suite other than the official one."""
    started_at = time.monotonic()
    if probe_error := _probe(url):
        return Outcome(expected, 0, 1, 0, (probe_error,), (), time.monotonic() - started_at)
    with npm.workspace(suite, HERE / "vitest.config.mjs", HERE / "reporter.mjs", project=npm.HERE) as folder:
        report = folder / "report.jsonl"
        variables = {"CONFORMANCE_URL": url, "CONFORMANCE_SUITE": suite.name, "CONFORMANCE_REPORT": str(report)}
        vitest = npm.packages(npm.HERE) / "node_modules" / "vitest" / "vitest.mjs"
        command = [*npm.commands()[0], str(vitest), "run", "--root", str(folder)]
        problems = _run_vitest(command, npm.environment() | variables, folder, timeout_s)
        records = [json.loads(line) for line in report.read_text().splitlines()] if report.exists() else []
    return _summarize(records, problems, expected, time.monotonic() - started_at)


def _probe(url: str) -> str:
    """Return an error message if the server is unreachable, or an empty string after any HTTP response."""
    try:
        urllib.request.urlopen(f"{url}/v1/stream/probe", timeout=10).close()
    except urllib.error.HTTPError as response:
        response.close()
    except OSError as error:
        return f"no server at {url}: {error}"
    return ""


def _run_vitest(command: list[str], env: dict[str, str], folder: Path, timeout_s: float) -> list[str]:
    """Run Vitest and return its process-level errors. It gets its own session so that its workers can be killed."""
    child = subprocess.Popen(
        command,
        cwd=folder,
        env=env,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    try:
        output, _ = child.communicate(timeout=timeout_s)
    except subprocess.TimeoutExpired:
        os.killpg(child.pid, signal.SIGKILL)
        output, _ = child.communicate()
        return [f"the suite did not finish within {timeout_s:g} s\n{output[-2_000:]}"]
    except BaseException:
        os.killpg(child.pid, signal.SIGKILL)
        child.communicate()
        raise
    return [f"vitest exited with code {child.returncode}\n{output[-2_000:]}"] if child.returncode else []


def _summarize(records: list[dict], problems: list[str], expected: int, seconds: float) -> Outcome:
    tests = [record for record in records if record["kind"] == "test"]
    errors = [f"{record['name']}\n{record['error']}" for record in records if record["kind"] == "error"]
    failed = [f"{test['name']}\n{test['error']}" for test in tests if test["state"] not in {"passed", "skipped"}]
    end = next((record for record in records if record["kind"] == "end"), None)
    # The end record counts every collected test, including those without a reported result.
    states = end["states"] if end else {}
    counts = {state: sum(test["state"] == state for test in tests) for state in ("passed", "failed", "skipped")}
    notes = []
    if end is None:
        notes.append("the runner never reported the end of the run")
    elif states.get("passed", 0) != counts["passed"] or end["reason"] == "interrupted":
        notes.append(f"the runner's totals do not match its test results: {states}, reason {end['reason']}")
    if counts["passed"] != expected:
        notes.append(f"{counts['passed']} tests passed, expected exactly {expected}")
    skipped = max(counts["skipped"], states.get("skipped", 0) + states.get("pending", 0))
    if skipped:
        notes.append(f"{skipped} tests were skipped")
    slowest = sorted(((test["ms"], test["name"]) for test in tests), reverse=True)[:5]
    details = (*failed, *errors, *notes, *(problems if not failed and not errors else ()))
    return Outcome(expected, counts["passed"], len(failed) + len(errors), skipped, details, tuple(slowest), seconds)
