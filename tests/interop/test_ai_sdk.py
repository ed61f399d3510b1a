"""Both chat backends and ``createChat`` against the real AI SDK, with two backend processes and authentication on."""

import contextlib
import json
import secrets
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.client.ai.corpus import STREAMS
from tests.support import doc_blocks, npm
from tests.support.server_process import LOOPBACK, ROOT, Process, clean_environment, running_server

pytestmark = pytest.mark.integration

PROJECT = Path(__file__).parent / "ai_sdk"
SCRIPTS = list(PROJECT.glob("*.mjs"))
ASSISTANT_UI = Path(__file__).parent / "assistant_ui"
REACT_PROJECTS = {6: PROJECT / "react_6", 7: ASSISTANT_UI}
"""The projects that have React, by their version of the AI SDK."""
SHARED_MODULES = [PROJECT / "support.mjs", PROJECT / "network.mjs"]
SMOKE_SEQUENCE_COUNT = 10
SEQUENCE_COUNT = 500
SEQUENCES_PER_TEST = 50
LATENCIES_MS = [0, 0, 0, 0, 30, 100, 300]
BACKENDS = {
    "python": {
        "models": ["scripted", "scripted", "scripted", "pydantic-ai"],
        "kinds": ["text", "client_tool", "approved_tool", "repeated_tool"],
        "transports": ["default", "direct", "proxied"],
        "recordings": [stream.name for stream in STREAMS],
    },
    "typescript": {
        "models": ["streamText"],
        "kinds": ["text", "client_tool", "approved_tool", "repeated_tool", "server_tool"],
        "transports": ["default", "direct"],
        "recordings": [],
    },
}
"""The features that each backend supports. Only the Python backend serves the official transport (``proxied``)."""
NIGHTLY_BACKENDS = [
    pytest.param("python", marks=pytest.mark.nightly(part="ai-frontends")),
    pytest.param("typescript", marks=pytest.mark.nightly(part="ai-typescript")),
]


@contextlib.contextmanager
def versioned_workspace() -> Iterator[Path]:
    """Yield a directory with the scripts, and with one copy of the package for each version of the AI SDK."""
    with npm.workspace(*SCRIPTS, project=PROJECT) as folder:
        for version, package in [("v6", "ai"), ("v7", "ai-7")]:
            modules = folder / version / "node_modules"
            shutil.copytree(folder / "node_modules", modules)
            (modules / "ai").symlink_to(folder.parent / "node_modules" / package)
            shutil.copy(PROJECT / "application.mjs", modules.parent)
            shutil.copy(PROJECT / "frontend.mjs", modules.parent)
        yield folder


@contextlib.contextmanager
def running_application(folder: Path, language: str, lease_s: int = 60) -> Iterator[dict[str, Any]]:
    """Run a node and two backends, and yield the configuration of support.mjs.

    The default lease is long, so that no answer fails because the machine is busy.
    """
    key = secrets.token_hex(32)
    auth_file = folder / "auth.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{key}"]\n')
    auth_file.chmod(0o600)
    with running_server("--in-memory", auth_file=str(auth_file)) as node, contextlib.ExitStack() as stack:
        if language == "python":
            program = [sys.executable, "-m", "tests.interop.ai_sdk.backend", f"{LOOPBACK}:{node.ports['grpc']}"]
        else:
            workspace = stack.enter_context(versioned_workspace())
            program = [*npm.commands()[0], str(workspace / "backend.mjs")]
        command = [*program, node.stream(""), key, str(lease_s)]
        backends = [Process(command, clean_environment(), ROOT, folder / f"backend-{index}.log") for index in range(2)]
        for backend in backends:
            stack.callback(backend.kill)
        for backend in backends:
            backend.wait_ready()
        urls = [backend.ready_line.split()[1] for backend in backends]
        yield {"backends": urls, "readUrl": node.stream(""), "firstBackendPid": backends[0].pid, **BACKENDS[language]}


@pytest.fixture(scope="module", params=list(BACKENDS))
def application(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    with running_application(tmp_path_factory.mktemp("application"), request.param) as config:
        yield config


def run(script: str, **config: Any) -> None:
    __tracebackhide__ = True
    pattern = npm.case_pattern()
    assert script == "scenarios.mjs" or not pattern, f"JS_CASE cannot select a case of {script}"
    with versioned_workspace() as folder:
        npm.run_node(folder, [script, json.dumps(config | {"only": pattern})], SCRIPTS)


def test_scenarios(application: dict[str, Any]) -> None:
    run("scenarios.mjs", **application, group="concurrent")


@pytest.mark.parametrize("language", BACKENDS)
def test_pages_recover_from_killed_backend(tmp_path: Path, language: str) -> None:
    with running_application(tmp_path, language, lease_s=5) as config:
        run("scenarios.mjs", **config, group="kill")


def test_documented_hook_works_in_react(application: dict[str, Any], tmp_path: Path) -> None:
    (block,) = doc_blocks.read_inputs("docs/reference/ai-sdk.md", "react")
    documented = tmp_path / "documented.mjs"
    documented.write_text(block.code)
    imports = [documented, *SHARED_MODULES]
    npm.run_script(ASSISTANT_UI / "react.mjs", [json.dumps(application)], project=ASSISTANT_UI, imports=imports)


@pytest.mark.parametrize("version", REACT_PROJECTS)
def test_documented_hook_keeps_waiting_question(application: dict[str, Any], tmp_path: Path, version: int) -> None:
    (block,) = doc_blocks.read_inputs("docs/reference/ai-sdk.md", "kept-chat")
    documented = tmp_path / "documented.mjs"
    documented.write_text(block.code)
    imports = [documented, *SHARED_MODULES]
    config = json.dumps(application | {"version": version})
    npm.run_script(PROJECT / "kept_chat.mjs", [config], project=REACT_PROJECTS[version], imports=imports)


def test_assistant_ui_edits_reloads_and_switches_branches(application: dict[str, Any]) -> None:
    npm.run_script(
        ASSISTANT_UI / "branches.mjs", [json.dumps(application)], project=ASSISTANT_UI, imports=SHARED_MODULES
    )


def test_a_few_generated_sequences(application: dict[str, Any]) -> None:
    run("sequences.mjs", **application, seeds=list(range(SMOKE_SEQUENCE_COUNT)), latenciesMs=LATENCIES_MS)


@pytest.mark.parametrize("first_seed", range(0, SEQUENCE_COUNT, SEQUENCES_PER_TEST))
@pytest.mark.parametrize("application", NIGHTLY_BACKENDS, indirect=True)
def test_generated_sequences(application: dict[str, Any], first_seed: int) -> None:
    seeds = list(range(first_seed, first_seed + SEQUENCES_PER_TEST))
    run("sequences.mjs", **application, seeds=seeds, latenciesMs=LATENCIES_MS)
