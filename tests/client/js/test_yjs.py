"""The entry point ``durable-streams-cluster/yjs``.

``YJS_SEED`` sets the first seed of the generated test, and ``YJS_SEEDS`` the number of seeds.
"""

import os
from pathlib import Path

import jwt
import pytest

from durable_streams_client import tokens
from tests.support import npm
from tests.support.server_process import running_server

pytestmark = pytest.mark.integration

HERE = Path(__file__).parent
EDITS = npm.JS_PACKAGE / "test" / "yjs_edits.mjs"
COPIES = HERE.parent / "yjs" / "copies.json"
KEY = "k" * 40
SEEDS = [os.environ.get("YJS_SEED", "1"), os.environ.get("YJS_SEEDS", "5")]


def mint_expired_token() -> str:
    claims = jwt.decode(tokens.mint(KEY, all="*"), options={"verify_signature": False})
    return jwt.encode(claims | {"iat": claims["iat"] - 7200, "exp": claims["iat"] - 3600}, jwt.Key.load(KEY, "HS256"))


@pytest.mark.parametrize("max_append_mib", [4, pytest.param(16, marks=pytest.mark.nightly(part="browser"))])
def test_sessions_survive_faults(tmp_path: Path, max_append_mib: int) -> None:
    """Updates that exceed the default limits take as long as all other cases together, so they run nightly."""
    auth_file = tmp_path / "auth.toml"
    auth_file.touch(0o600)
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n')
    with running_server("--in-memory", auth_file=str(auth_file), max_append_bytes=str(max_append_mib * 2**20)) as node:
        arguments = [node.url, KEY, mint_expired_token(), str(max_append_mib), *SEEDS]
        npm.run_script(HERE / "yjs.test.mjs", arguments, imports=[EDITS, COPIES])
