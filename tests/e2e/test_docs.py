"""Tests that run the code blocks of the documentation and compare their output with the documented output."""

from pathlib import Path

import pytest

from tests.e2e import doc_runner
from tests.support import doc_blocks
from tests.support.server_process import ROOT

pytestmark = pytest.mark.nightly(part="docs")

ACTIVATION = "```console\n$ source .venv/bin/activate\n```\n"
PAGES = [page for page in doc_blocks.list_pages() if any(step.is_for_runner for step in doc_blocks.read_steps(page))]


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


@pytest.mark.parametrize(
    ("language", "code", "error"),
    [
        ("sh", "ls missing\ntrue", "No such file"),
        ("python", "import hypothesis", "No module named"),  # Only the tests' own environment has this package.
        ("js", "await import('yjs')", "Cannot find package"),
        ("js", "Promise.reject(new Error('in the background'))", "in the background"),
    ],
)
def test_runner_fails_if_block_fails(language: str, code: str, error: str, tmp_path: Path) -> None:
    with doc_runner.open_shell(tmp_path) as shell, pytest.raises(AssertionError, match=error):
        doc_runner.run_page(f"{ACTIVATION}<!-- test: run -->\n```{language}\n{code}\n```\n", shell)


@pytest.mark.parametrize(("language", "code"), [("sh", "pip install fastapi"), ("python", "print(1)")])
def test_runner_fails_if_page_omits_activation(language: str, code: str, tmp_path: Path) -> None:
    with doc_runner.open_shell(tmp_path) as shell, pytest.raises(AssertionError, match="must activate"):
        doc_runner.run_page(f"<!-- test: run -->\n```{language}\n{code}\n```\n", shell)
