"""Runs the official suite in Vitest and counts, truly, what passed."""

import dataclasses
import json
import os
import signal
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path

from tests.support import npm

HERE = Path(__file__).parent
EXPECTED = 338
SETTINGS = {"long_poll_timeout": "500ms", "webhooks_allow": "http://127.0.0.1:*"}
"""Of the server that is looked at. The suite's webhooks are on this machine."""
LIMIT = 900.0
OFFICIAL = HERE / "suite.test.mjs"


@dataclasses.dataclass(frozen=True, slots=True)
class Outcome:
    """What one run came to. Green only when exactly the expected tests ran and passed and nothing else broke."""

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


def run(url: str, *, suite: Path = OFFICIAL, expected: int = EXPECTED, limit: float = LIMIT) -> Outcome:
    """Run a suite (the official one unless a test of this harness gives another) against a server."""
    began = time.monotonic()
    if silent := _absent(url):
        return Outcome(expected, 0, 1, 0, (silent,), (), time.monotonic() - began)
    with npm.workspace(suite, HERE / "vitest.config.mjs", HERE / "reporter.mjs") as folder:
        report = folder / "report.jsonl"
        told = {"CONFORMANCE_URL": url, "CONFORMANCE_SUITE": suite.name, "CONFORMANCE_REPORT": str(report)}
        vitest = npm.packages() / "node_modules" / "vitest" / "vitest.mjs"
        command = [*npm.commands()[0], str(vitest), "run", "--root", str(folder)]
        problems = _vitest(command, npm.environment() | told, folder, limit)
        records = [json.loads(line) for line in report.read_text().splitlines()] if report.exists() else []
    return _outcome(records, problems, expected, time.monotonic() - began)


def _absent(url: str) -> str:
    """Why nothing can be tested there, or nothing: any HTTP answer will do."""
    try:
        urllib.request.urlopen(f"{url}/v1/stream/is-anybody-there", timeout=10).close()
    except urllib.error.HTTPError as answer:
        answer.close()
    except OSError as error:
        return f"no server at {url}: {error}"
    return ""


def _vitest(command: list[str], env: dict[str, str], folder: Path, limit: float) -> list[str]:
    """Run Vitest in a session of its own, so that its workers end with it. Answers what went wrong with the run."""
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
        said, _ = child.communicate(timeout=limit)
    except subprocess.TimeoutExpired:
        os.killpg(child.pid, signal.SIGKILL)
        said, _ = child.communicate()
        return [f"the suite did not end within {limit:g} s\n{said[-2_000:]}"]
    except BaseException:
        os.killpg(child.pid, signal.SIGKILL)
        child.communicate()
        raise
    return [f"vitest ended with {child.returncode}\n{said[-2_000:]}"] if child.returncode else []


def _outcome(records: list[dict], problems: list[str], expected: int, seconds: float) -> Outcome:
    tests = [record for record in records if record["kind"] == "test"]
    broken = [f"{record['name']}\n{record['error']}" for record in records if record["kind"] == "error"]
    failed = [f"{test['name']}\n{test['error']}" for test in tests if test["state"] not in {"passed", "skipped"}]
    end = next((record for record in records if record["kind"] == "end"), None)
    # The end record counts every test that was collected, also those no result was reported for.
    states = end["states"] if end else {}
    ran = {state: sum(test["state"] == state for test in tests) for state in ("passed", "failed", "skipped")}
    notes = []
    if end is None:
        notes.append("the runner never reported the end of the run")
    elif states.get("passed", 0) != ran["passed"] or end["reason"] == "interrupted":
        notes.append(f"the runner's own totals disagree: {states}, reason {end['reason']}")
    if ran["passed"] != expected:
        notes.append(f"{ran['passed']} tests passed; exactly {expected} must")
    skipped = max(ran["skipped"], states.get("skipped", 0) + states.get("pending", 0))
    if skipped:
        notes.append(f"{skipped} tests were skipped")
    slowest = sorted(((test["ms"], test["name"]) for test in tests), reverse=True)[:5]
    details = (*failed, *broken, *notes, *(problems if not failed and not broken else ()))
    return Outcome(expected, ran["passed"], len(failed) + len(broken), skipped, details, tuple(slowest), seconds)
