"""Tests that run the commands in README.md and ``docs/`` and compare their output with the documented output."""

import contextlib
import re
import sys
import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path

import httpx
import pytest

from tests.e2e import doc_runner
from tests.support.fake_llm import running_llm
from tests.support.server_process import (
    LOOPBACK,
    ROOT,
    Process,
    Server,
    clean_environment,
    free_ports,
    running,
    wait_until,
)

pytestmark = pytest.mark.nightly(part="docs")

PAGES = [
    "README.md",
    "docs/guides/ai.md",
    "docs/guides/cli.md",
    "docs/guides/embedding.md",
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


@contextlib.contextmanager
def running_app(program: str, node: Server, directory: Path, env: Mapping[str, str] | None = None) -> Iterator[int]:
    """Run a documented program under uvicorn with additional environment variables, and yield its port."""
    (port,) = free_ports(1)
    for listener, number in (("http", 4437), ("grpc", 4438)):
        program = program.replace(f":{number}", f":{node.ports[listener]}")
    (directory / "app.py").write_text(program)
    command = [sys.executable, "-m", "uvicorn", "--port", str(port), "app:app"]
    process = Process(command, {**clean_environment(), **(env or {})}, directory, directory / "uvicorn.log")
    try:
        wait_until(lambda: "Uvicorn running" in process.stderr or not process.running, "the application did not start")
        yield port
        assert "Traceback" not in process.stderr, process.stderr
    finally:
        if process.running:
            process.terminate()


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Server]:
    with running(Server(tmp_path / "node", ["--in-memory"])) as server:
        yield server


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


def test_ai_tutorial_quotes_the_npm_overrides_of_the_example() -> None:
    (excerpt,) = re.findall(r"^```json\n(.*?)^```$", AI_TUTORIAL.read_text(), re.DOTALL | re.MULTILINE)
    assert textwrap.indent(excerpt, "  ") in (ROOT / "examples" / "ai-chat" / "package.json").read_text()


async def test_ai_tutorial_streams_model_response(node: Server, tmp_path: Path) -> None:
    first, second = PYTHON.findall(AI_TUTORIAL.read_text())
    async with running_llm() as upstream, httpx.AsyncClient() as client:
        env = {"OPENAI_API_KEY": "sk-none", "OPENAI_BASE_URL": f"{upstream.url}/3/v1"}
        with running_app(f"{first}\n\n{second}", node, tmp_path, env) as port:
            message = {"id": "m", "role": "user", "parts": [{"type": "text", "text": "hello"}]}
            question = {"id": "c1", "messages": [message]}
            chat = (await client.post(f"http://{LOOPBACK}:{port}/api/chat", json=question)).json()
            url = chat["streamUrl"].replace("4437", str(node.ports["http"]))
            events = (await client.get(url, params={"offset": "-1", "live": "sse"})).text
            assert "".join(re.findall(r'"delta":"([^"]*)"', events)) == "t0 t1 t2 "
            assert upstream.request_count == 1
