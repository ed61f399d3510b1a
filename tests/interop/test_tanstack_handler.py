"""``createChatHandler`` and ``chatConnection`` with the real TanStack AI client, and with React."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import doc_blocks, npm
from tests.support.server_process import Server, running_server

pytestmark = pytest.mark.integration

PROJECT = Path(__file__).parent / "ai_frontends"
HELPERS = [PROJECT / "application.mjs", PROJECT / "model.mjs", PROJECT / "providers.mjs"]


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with running_server("--in-memory") as node:
        yield node


@pytest.mark.parametrize(
    "script", ["handler.test.mjs", "connection.test.mjs", "answers.test.mjs", "interruptions.test.mjs"]
)
def test_scenarios_with_real_client(server: Server, script: str) -> None:
    print(npm.run_script(PROJECT / script, [server.url], project=PROJECT, imports=HELPERS))


def test_documented_hook_works_in_react(server: Server, tmp_path: Path) -> None:
    (block,) = doc_blocks.read_inputs("docs/reference/tanstack-ai.md", "react")
    hook = tmp_path / "hook.mjs"
    hook.write_text(block.code)
    npm.run_script(PROJECT / "react.test.mjs", [server.url], project=PROJECT, imports=[*HELPERS, hook])
