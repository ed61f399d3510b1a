"""The selection of JavaScript cases, and the report of their failures."""

from pathlib import Path

import pytest

from tests.support import npm

SUITE = """\
import assert from "node:assert/strict";
import { describe, it } from "node:test";

describe("arithmetic", () => {
  it("adds", () => {});
  it("subtracts", () => assert.equal(2 - 1, 0));
});
"""


@pytest.fixture
def suite(tmp_path: Path) -> Path:
    path = tmp_path / "arithmetic.test.mjs"
    path.write_text(SUITE)
    return path


def test_runs_only_selected_case(suite: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("JS_CASE", "^adds")
    assert npm.run_script(suite, []) == "PASSED adds\n"


@pytest.mark.parametrize("options", [[], ["--test"]], ids=["script", "test runner"])
def test_fails_if_pattern_matches_no_case(suite: Path, monkeypatch: pytest.MonkeyPatch, options: list[str]) -> None:
    monkeypatch.setenv("JS_CASE", "divides")
    with pytest.raises(AssertionError, match="JS_CASE='divides' matches no node:test case"):
        npm.run_cases(suite.parent, [*options, suite.name])


def test_reports_only_failed_case_with_its_original_path(suite: Path) -> None:
    with pytest.raises(AssertionError) as failure:
        npm.run_script(suite, [])
    report = str(failure.value)
    assert f"FAILED arithmetic > subtracts ({suite}:6)" in report
    assert "1 !== 0" in report
    for noise in ("adds", "FAILED arithmetic (", "node:internal", str(npm.CACHE)):
        assert noise not in report


def test_reports_path_of_package_in_repository(suite: Path) -> None:
    suite.write_text('import { connect } from "durable-streams-cluster";\nconnect();')
    with pytest.raises(AssertionError, match=r"at connect \(client/js/connection/connect\.js:\d+"):
        npm.run_script(suite, [])


def test_reports_error_that_occurs_after_its_case(suite: Path) -> None:
    suite.write_text('import { it } from "node:test";\nit("leaks", () => void setImmediate(() => missingFunction()));')
    with pytest.raises(AssertionError, match="missingFunction is not defined"):
        npm.run_script(suite, [])
