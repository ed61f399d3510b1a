"""The JavaScript chat handlers: the list, sharing, expiry, shutdown and limits."""

from pathlib import Path

import pytest

from tests.support import npm
from tests.support.server_process import running_server

pytestmark = pytest.mark.integration

KEY = "k" * 40
STORED_CHATS = Path(__file__).parents[1] / "ai" / "stored_chats"
AI_SDK_6_PROJECT = Path(__file__).parents[2] / "interop" / "ai_sdk"


def test_chat_handler(tmp_path: Path) -> None:
    auth_file = tmp_path / "auth.toml"
    auth_file.touch(0o600)
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n')
    with running_server("--in-memory", auth_file=str(auth_file), max_append_bytes="1MiB") as node:
        npm.run_script(Path(__file__).parent / "chat_handler.test.mjs", [node.stream(""), KEY])


def test_handlers_control_access_to_chats() -> None:
    with running_server("--in-memory") as node:
        arguments = [node.stream(""), str(STORED_CHATS)]
        imports = [Path(__file__).parent / "hidden_stream_id.mjs"]
        npm.run_script(Path(__file__).parent / "chat_access.test.mjs", arguments, imports=imports)


def test_backends_renew_leases_before_model_call() -> None:
    with running_server("--in-memory") as node:
        npm.run_script(Path(__file__).parent / "leases.test.mjs", [node.stream("")])


@pytest.mark.parametrize("project", [AI_SDK_6_PROJECT, npm.JS_PACKAGE], ids=["AI SDK 6", "AI SDK 7"])
def test_truncated_model_stream_fails_answer(project: Path) -> None:
    with running_server("--in-memory") as node:
        npm.run_script(Path(__file__).parent / "truncation.test.mjs", [node.stream("")], project=project)
