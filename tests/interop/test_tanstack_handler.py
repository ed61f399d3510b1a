"""``createChatHandler`` for TanStack AI: approvals, crashes, sharing, the chat list and shutdown."""

from pathlib import Path

import pytest

from tests.support import npm
from tests.support.server_process import running_server

pytestmark = pytest.mark.nightly(part="ai-frontends")

PROJECT = Path(__file__).parent / "ai_frontends"


def test_handler_with_real_client() -> None:
    with running_server("--in-memory") as server:
        npm.run_script(PROJECT / "handler.test.mjs", [server.url], 120, PROJECT, imports=[PROJECT / "model.mjs"])
