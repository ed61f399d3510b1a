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
PASSES = 'test("passes", () => { expect(1).toBe(1) })\n'
RED = {
    "empty suite": ("", 0),
    "file without tests": ("export const nothing = 1\n", 0),
    "failing test": (PASSES + 'test("fails", () => { expect(1).toBe(2) })\n', 1),
    "skipped test": (PASSES + 'test.skip("skipped", () => {})\n', 1),
    "unimplemented test": (PASSES + 'test.todo("later")\n', 1),
    "too few tests": (PASSES, 2),
    "too many tests": (PASSES + PASSES.replace("passes", "passes too"), 1),
    "beforeAll fails": (
        'describe("s", () => { beforeAll(() => { throw new Error("hook") })\n' + PASSES + "})\n",
        1,
    ),
    "afterAll fails": ('describe("s", () => { afterAll(() => { throw new Error("hook") })\n' + PASSES + "})\n", 1),
    "load error": ('throw new Error("load")\n' + PASSES, 0),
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
        server.RequestHandlerClass.log_message = lambda *_: None  # type: ignore[method-assign]
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://{LOOPBACK}:{server.server_port}"
        server.shutdown()
        thread.join(10)


def suite(folder: Path, text: str) -> Path:
    path = folder / "small.test.mjs"
    path.write_text(IMPORT + text)
    return path


@pytest.mark.parametrize("name", RED)
def test_red(name: str, tmp_path: Path, url: str) -> None:
    text, expected = RED[name]
    limit = 5 if name == "hanging test" else 60
    outcome = runner.run(url, suite=suite(tmp_path, text), expected=expected, limit=limit)
    assert not outcome.green
    assert outcome.problems


def test_green_when_all_pass(tmp_path: Path, url: str) -> None:
    outcome = runner.run(url, suite=suite(tmp_path, PASSES), expected=1, limit=60)
    assert outcome.green, outcome.problems
    assert str(outcome) == "conformance: 1 passed, 0 failed"


def test_red_without_a_server() -> None:
    outcome = runner.run(f"http://{LOOPBACK}:{free_ports(1)[0]}")
    assert not outcome.green
    assert (outcome.passed, outcome.failed) == (0, 1)
