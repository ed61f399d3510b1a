"""Shared chats of the TypeScript handler for the AI SDK, in pages that use assistant-ui."""

from pathlib import Path

import pytest

from tests.support import npm
from tests.support.server_process import running_server

pytestmark = pytest.mark.integration

PROJECT = Path(__file__).parent / "assistant_ui"


def test_visitors_hold_no_executable_tool_calls() -> None:
    with running_server("--in-memory") as node:
        npm.run_script(PROJECT / "sharing.test.mjs", [node.stream("")], project=PROJECT)
