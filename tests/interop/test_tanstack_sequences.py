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

pytestmark = pytest.mark.nightly(part="ai-frontends")

PROJECT = Path(__file__).parent / "ai_frontends"


def test_prompt_matches_page_and_tabs_agree(tmp_path: Path) -> None:
    key = secrets.token_hex(32)
    auth_file = tmp_path / "auth.toml"
    auth_file.touch(0o600)
    auth_file.write_text(f'[signing]\nkeys = ["{key}"]\n')
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(running_server("--in-memory", "--auth-file", str(auth_file)))
        backend_urls = []
        for _ in range(2):
            with socket.create_server((LOOPBACK, 0)) as listener:
                arguments = [str(listener.fileno()), server.url, f"{LOOPBACK}:{server.ports['grpc']}", key]
                command = [sys.executable, "-m", "tests.interop.tanstack_backend", *arguments]
                backend = stack.enter_context(subprocess.Popen(command, cwd=npm.ROOT, pass_fds=[listener.fileno()]))
                stack.callback(backend.kill)
                backend_urls.append(f"http://{LOOPBACK}:{listener.getsockname()[1]}")
        seeds = os.environ.get("TANSTACK_SEEDS", "0:500")
        print(npm.run_script(PROJECT / "sequences.mjs", [seeds, server.url, *backend_urls], 900, PROJECT))
