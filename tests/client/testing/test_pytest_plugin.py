"""The public pytest fixtures, run by a nested pytest."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

TESTS = """\
import pytest
from durable_streams_client import AuthenticationError, PermissionDeniedError
from durable_streams_client.sync import Client

paths = []
nodes = []

@pytest.mark.parametrize("name", ["a/b", "\\u00e9 ?"])
def test_create(name, durable_streams_node, durable_streams_prefix):
    with Client(durable_streams_node.target) as client:
        client.stream(f"{durable_streams_prefix}/chat").create(content_type="text/plain", body=name)
    nodes.append(durable_streams_node)
    paths.append(durable_streams_prefix)

def test_list(durable_streams_node):
    assert nodes == [durable_streams_node] * 2
    with Client(durable_streams_node.url) as client:
        listed = [stream.path for stream in client.list(prefix="test_create-")]
    assert sorted(listed) == sorted(f"{path}/chat" for path in paths)
    assert len(listed) == 2

def test_auth(durable_streams_auth_node):
    node = durable_streams_auth_node
    with Client(node.target, token=node.mint()) as backend:
        backend.stream("ann/chat").create()
        with Client(node.url, token=node.mint(read="ann/", subject="ann")) as ann:
            ann.stream("ann/chat").head()
            with pytest.raises(PermissionDeniedError):
                ann.stream("ann/chat").delete()
    with Client(node.url) as anonymous, pytest.raises(AuthenticationError):
        anonymous.stream("ann/chat").head()
"""


def test_provides_session_node_and_unique_prefixes(tmp_path: Path) -> None:
    (tmp_path / "test_mine.py").write_text(TESTS)
    # Load the plugin explicitly: pytest discovers it in an installed package, but not in a source tree.
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "durable_streams_client.testing.pytest_plugin",
        "-W",
        "error",
    ]
    process = subprocess.run(
        [*command, "-p", "no:cacheprovider"], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
    )
    assert process.returncode == 0, process.stdout + process.stderr
    assert "4 passed" in process.stdout
