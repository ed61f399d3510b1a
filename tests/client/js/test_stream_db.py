"""``connectStreamDB`` in ``client/js``, with the official StreamDB and a real node."""

from pathlib import Path

import pytest

from tests.support import npm
from tests.support.server_process import running_server

pytestmark = pytest.mark.integration

KEY = "k" * 40


def test_collections_follow_the_stream_or_report_an_error(tmp_path: Path) -> None:
    auth_file = tmp_path / "auth.toml"
    auth_file.touch(0o600)
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n')
    with running_server("--in-memory", auth_file=str(auth_file)) as node:
        npm.run_script(Path(__file__).with_name("stream_db.test.mjs"), [node.stream(""), KEY])
