"""The entry point ``durable-streams-cluster/server``: tokens, tenants and the protected AI helpers."""

import json
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from durable_streams_client import tenant_prefix, tokens
from tests.support import doc_blocks, npm
from tests.support.server_process import ROOT, running_server

HERE = Path(__file__).parent
PROJECT = ROOT / "tests" / "interop" / "all_clients"
KEY = "k" * 40
NOW_MS = 1_900_000_000_250
GRANTS: list[dict[str, Any]] = [
    {"read": "chats/42"},
    {"list": "a/", "read": ["a/", "b"], "all": "b", "allow": ["revoke"], "subject": "ann", "ttl_s": 0.9},
    {"create": "*", "append": "a b/ü%2F+:!'(*)~😀/", "delete": "x", "subscribe": "y/", "wake": "z"},
    *({"read": path} for path in ("", "/", "a/*", "a//b", "a/../b", "a\nb", "a//", "\ud800")),
    {},
    {"read": "a", "ttl_s": 0},
    {"allow": ["root"]},
]
TENANTS = ["ann", "a/b", "..", "-", "hex~61", "a*", "%2a", "ü😀", "😀/\n", "\ud800", "\udfff"]


def mint_or_none(grant: dict[str, Any]) -> str | None:
    try:
        return tokens.mint(KEY, **grant)
    except ValueError:
        return None


@pytest.mark.integration
def test_tokens_and_tenant_prefixes_equal_those_of_python(monkeypatch: pytest.MonkeyPatch) -> None:
    now = datetime.fromtimestamp(NOW_MS / 1000, UTC)
    monkeypatch.setattr(tokens, "datetime", SimpleNamespace(now=lambda _zone: now))
    inputs = json.dumps({"key": KEY, "nowMs": NOW_MS, "grants": GRANTS, "tenants": TENANTS})
    output = json.loads(npm.run_script(HERE / "tokens.mjs", [inputs.replace("ttl_s", "ttlSeconds")]))
    assert output["tokens"] == [mint_or_none(grant) for grant in GRANTS]
    assert output["prefixes"] == [tenant_prefix(tenant) for tenant in TENANTS]


@pytest.mark.integration
def test_protected_helpers_survive_faults(tmp_path: Path) -> None:
    auth_file = tmp_path / "auth.toml"
    auth_file.touch(0o600)
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n[tenants.overrides]\nsmall = {{ stored-bytes = "50KiB" }}\n')
    with running_server("--in-memory", auth_file=str(auth_file)) as node:
        imports = [HERE / "hidden_stream_id.mjs"]
        npm.run_script(HERE / "answers.test.mjs", [node.stream(""), KEY], project=PROJECT, imports=imports)


@pytest.mark.nightly(part="interop")
def test_reference_examples_and_proxy_work_with_real_frameworks() -> None:
    (ai_sdk,) = doc_blocks.read_inputs("docs/reference/javascript-server.md", "ai-sdk")
    (tanstack,) = doc_blocks.read_inputs("docs/reference/javascript-server.md", "tanstack")
    (proxy,) = doc_blocks.read_inputs("docs/reference/javascript-server.md", "proxy")
    examples = json.dumps({"aiSdk": ai_sdk.code, "tanstack": tanstack.code, "proxy": proxy.code})
    project = HERE / "frameworks"
    with running_server("--in-memory", proxy_secret=KEY, proxy_allow="http://127.0.0.1:*") as node:
        arguments = [node.stream(""), KEY, examples]
        npm.run_script(project / "frameworks.test.mjs", arguments, project=project)
