"""Generated sequences of user actions in the real TanStack AI client, with two tabs, two backends and authentication.

To repeat some sequences, set ``TANSTACK_SEEDS`` to ``FIRST:END``. A seed determines the actions, but not their timing.
"""

import contextlib
import os
import secrets
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import npm
from tests.support.server_process import LOOPBACK, running_server

pytestmark = pytest.mark.integration

PROJECT = Path(__file__).parent / "ai_frontends"


@pytest.mark.parametrize("seeds", ["0:20", pytest.param("0:500", marks=pytest.mark.nightly(part="ai-frontends"))])
@pytest.mark.parametrize("language", ["python", "typescript"])
def test_prompt_matches_page_and_tabs_agree(tmp_path: Path, language: str, seeds: str) -> None:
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
        for _ in range(2):
            with socket.create_server((LOOPBACK, 0)) as listener:
                command = [*program, str(listener.fileno()), server.url, key]
                backend = subprocess.Popen(command, cwd=npm.ROOT, pass_fds=[listener.fileno()], stderr=log)
                stack.enter_context(backend)
                stack.callback(backend.kill)
                backend_urls.append(f"http://{LOOPBACK}:{listener.getsockname()[1]}")
        arguments = [language, os.environ.get("TANSTACK_SEEDS", seeds), server.url, *backend_urls]
        print(npm.run_script(PROJECT / "sequences.mjs", arguments, project=PROJECT, timeout_s=1800))
        if language == "typescript":
            assert not log_file.read_text()
