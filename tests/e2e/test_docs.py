"""Tests that run the commands in README.md and ``docs/`` and compare their output with the documented output."""

import re
from pathlib import Path

import pytest

from tests.e2e import doc_runner
from tests.support.server_process import ROOT

pytestmark = pytest.mark.nightly(part="docs")

PAGES = [
    "README.md",
    "docs/guides/ai.md",
    "docs/guides/cli.md",
    "docs/guides/embedding.md",
    "docs/guides/forks.md",
    "docs/guides/metadata.md",
    "docs/guides/proxy.md",
    "docs/guides/reading.md",
    "docs/guides/retention.md",
    "docs/guides/subscriptions.md",
    "docs/guides/testing.md",
    "docs/guides/writer-leases.md",
    "docs/operations/security.md",
    "docs/tutorials/ai-chat.md",
    "docs/tutorials/first-stream.md",
    "docs/tutorials/three-nodes.md",
]
"""The pages whose commands are run. ``doc_runner`` describes how to mark up a page."""
AI_TUTORIAL = ROOT / "docs" / "tutorials" / "ai-chat.md"
PYTHON = re.compile(r"^```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)


@pytest.mark.parametrize("page", PAGES)
def test_documented_output_is_current(page: str, tmp_path: Path) -> None:
    markdown = (ROOT / page).read_text()
    with doc_runner.open_shell(tmp_path) as shell:
        assert doc_runner.run_page(markdown, shell) == markdown


def test_runner_replaces_only_outdated_output(tmp_path: Path) -> None:
    page = (
        "<!-- test: cat > file -->\n```toml\n$HOME\n```\n<!-- test: cat file -->\n```text\n{}```\n"
        "```console\n$ echo one \\\n  two three\none ... three\n$ echo error >&2\n{}$ true\n{}```\n"
    )
    with doc_runner.open_shell(tmp_path) as shell:
        assert doc_runner.run_page(page.format("old\n", "", "old\n"), shell) == page.format("$HOME\n", "error\n", "")


def test_runner_fails_if_server_does_not_start(tmp_path: Path) -> None:
    with doc_runner.open_shell(tmp_path) as shell, pytest.raises(AssertionError, match="no such port"):
        doc_runner.run_page("<!-- test: start node -->\n```sh\necho no such port\n```\n", shell)


def test_ai_tutorial_has_at_most_40_lines_of_python_code() -> None:
    (program,) = PYTHON.findall(AI_TUTORIAL.read_text())
    assert len([line for line in program.splitlines() if line]) <= 40
