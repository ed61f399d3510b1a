"""The harness must fail unless the whole suite passes. Other harnesses have reported each of these cases as a pass."""

import http.server
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.conformance import runner
from tests.support.server_process import LOOPBACK, free_ports

pytestmark = pytest.mark.nightly(part="conformance")

IMPORT = 'import { afterAll, beforeAll, describe, expect, test } from "vitest"\n'
PASSING_TEST = 'test("passes", () => { expect(1).toBe(1) })\n'
FAILING_SUITES = {
    "empty suite": ("", 0),
    "file without tests": ("export const nothing = 1\n", 0),
    "failing test": (PASSING_TEST + 'test("fails", () => { expect(1).toBe(2) })\n', 1),
    "skipped test": (PASSING_TEST + 'test.skip("skipped", () => {})\n', 1),
    "unimplemented test": (PASSING_TEST + 'test.todo("later")\n', 1),
    "too few tests": (PASSING_TEST, 2),
    "too many tests": (PASSING_TEST + PASSING_TEST.replace("passes", "passes too"), 1),
    "beforeAll fails": (
        'describe("s", () => { beforeAll(() => { throw new Error("hook") })\n' + PASSING_TEST + "})\n",
        1,
    ),
    "afterAll fails": (
        'describe("s", () => { afterAll(() => { throw new Error("hook") })\n' + PASSING_TEST + "})\n",
        1,
    ),
    "load error": ('throw new Error("load")\n' + PASSING_TEST, 0),
    "unhandled rejection": (
        'test("passes", async () => { Promise.reject(new Error("lost")); await new Promise((r) => setTimeout(r)) })\n',
        1,
    ),
    "hanging test": ('test("hangs", () => new Promise(() => {}), 0)\n', 1),
}


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    """Yield the URL of a dummy server. The suites in this module send no requests."""
    with http.server.HTTPServer((LOOPBACK, 0), http.server.BaseHTTPRequestHandler) as server:
        server.RequestHandlerClass.log_message = lambda *_: None  # type: ignore[attr-defined]
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://{LOOPBACK}:{server.server_port}"
        server.shutdown()
        thread.join(10)


def write_suite(folder: Path, text: str) -> Path:
    path = folder / "small.test.mjs"
    path.write_text(IMPORT + text)
    return path


@pytest.mark.parametrize("name", FAILING_SUITES)
def test_reports_failure(name: str, tmp_path: Path, url: str) -> None:
    text, expected = FAILING_SUITES[name]
    timeout_s = 5 if name == "hanging test" else 60
    outcome = runner.run(url, suite=write_suite(tmp_path, text), expected=expected, timeout_s=timeout_s)
    assert not outcome.green
    assert outcome.problems


def test_passes_when_all_tests_pass(tmp_path: Path, url: str) -> None:
    outcome = runner.run(url, suite=write_suite(tmp_path, PASSING_TEST), expected=1, timeout_s=60)
    assert outcome.green, outcome.problems
    assert str(outcome) == "conformance: 1 passed, 0 failed"


def test_fails_without_server() -> None:
    outcome = runner.run(f"http://{LOOPBACK}:{free_ports(1)[0]}")
    assert not outcome.green
    assert (outcome.passed, outcome.failed) == (0, 1)
