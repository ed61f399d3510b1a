"""Generated and scripted user actions in the real TanStack AI client, against backend processes in both languages.

To repeat some sequences, set ``TANSTACK_SEEDS`` to ``FIRST:END``. A seed determines the actions, but not their timing.
"""

import contextlib
import os
import secrets
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import doc_blocks, npm
from tests.support.server_process import LOOPBACK, running_server

pytestmark = pytest.mark.integration

PROJECT = Path(__file__).parent / "ai_frontends"


@contextlib.contextmanager
def running_backends(tmp_path: Path, language: str, count: int) -> Iterator[tuple[str, list[str]]]:
    """Start a node and ``count`` backends, and yield their URLs."""
    key = secrets.token_hex(32)
    auth_file = tmp_path / "auth.toml"
    auth_file.touch(0o600)
    auth_file.write_text(f'[signing]\nkeys = ["{key}"]\n')
    log_file = tmp_path / "backends.log"
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(running_server("--in-memory", "--auth-file", str(auth_file)))
        # Pages get a generic text for every failure, so only the log shows an unexpected one.
        stack.callback(lambda: print(log_file.read_text()))
        log = stack.enter_context(log_file.open("a"))
        if language == "python":
            program = [sys.executable, "-m", "tests.interop.tanstack_backend", f"{LOOPBACK}:{server.ports['grpc']}"]
        else:
            folder = stack.enter_context(npm.workspace(PROJECT / "backend.mjs", PROJECT / "model.mjs", project=PROJECT))
            program = [*npm.commands()[0], str(folder / "backend.mjs")]
        backend_urls = []
        for _ in range(count):
            with socket.create_server((LOOPBACK, 0)) as listener:
                command = [*program, str(listener.fileno()), server.url, key]
                backend = subprocess.Popen(command, cwd=npm.ROOT, pass_fds=[listener.fileno()], stderr=log)
                stack.enter_context(backend)
                stack.callback(backend.kill)
                backend_urls.append(f"http://{LOOPBACK}:{listener.getsockname()[1]}")
        yield server.url, backend_urls
        if language == "typescript":
            assert not log_file.read_text()


@pytest.mark.parametrize("seeds", ["0:20", pytest.param("0:500", marks=pytest.mark.nightly(part="ai-frontends"))])
@pytest.mark.parametrize("language", ["python", "typescript"])
def test_prompt_matches_page_and_tabs_agree(tmp_path: Path, language: str, seeds: str) -> None:
    with running_backends(tmp_path, language, count=2) as (cluster_url, backend_urls):
        arguments = [language, os.environ.get("TANSTACK_SEEDS", seeds), cluster_url, *backend_urls]
        print(npm.run_script(PROJECT / "sequences.mjs", arguments, project=PROJECT, timeout_s=1800))


@pytest.mark.parametrize("language", ["python", "typescript"])
def test_documented_hook_keeps_waiting_question(tmp_path: Path, language: str) -> None:
    (block,) = doc_blocks.read_inputs("docs/reference/tanstack-ai.md", "kept-chats")
    hook = tmp_path / "hook.mjs"
    hook.write_text(block.code)
    imports = [PROJECT / "application.mjs", PROJECT / "model.mjs", hook]
    with running_backends(tmp_path, language, count=1) as (_, backend_urls):
        npm.run_script(PROJECT / "kept-chats.test.mjs", [language, *backend_urls], project=PROJECT, imports=imports)
