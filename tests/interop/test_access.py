"""The official clients with the least scopes that the guides name, with too few scopes, and with an exhausted quota."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import durable_streams as official
import pytest

from durable_streams_client import tokens
from tests.support import npm
from tests.support.server_process import running_server

pytestmark = pytest.mark.integration

PROJECT = Path(__file__).parent / "all_clients"
KEY = "k" * 40


@pytest.fixture
def url(tmp_path: Path) -> Iterator[str]:
    auth_file = tmp_path / "auth.toml"
    auth_file.touch(0o600)
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n[tenants]\nstreams = 1\nstored-bytes = "1KiB"\n')
    with running_server("--in-memory", auth_file=str(auth_file)) as node:
        yield node.url


def mint(operations: str) -> str:
    paths: dict[str, Any] = dict.fromkeys(operations.split("+"), "*")
    return tokens.mint(KEY, **paths)


def test_javascript_packages(url: str) -> None:
    scopes = ("read", "append", "create", "read+append", "create+append", "read+append+create")
    all_tokens = json.dumps({operations: mint(operations) for operations in scopes})
    output = npm.run_script(PROJECT / "access.mjs", [url, all_tokens], project=PROJECT)
    assert output.splitlines()[-1] == "ok"


def test_python_client(url: str) -> None:
    def headers(operations: str) -> dict[str, str]:
        return {"Authorization": f"Bearer {mint(operations)}"}

    stream_url = f"{url}/v1/stream/log"
    official.DurableStream.create(stream_url, content_type="text/plain", headers=headers("create")).close()
    with official.DurableStream.create(stream_url, content_type="text/plain", headers=headers("append")) as writer:
        writer.append("a")
    with official.DurableStream.connect(stream_url, headers=headers("read")) as reader:
        assert reader.stream(live=False).read_text() == "a"
