"""Both chat backends and ``syncChat`` against the real AI SDK, with two backend processes and authentication on."""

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
from tests.support import npm
from tests.support.server_process import LOOPBACK, ROOT, Process, clean_environment, running_server

PROJECT = Path(__file__).parent / "ai_sdk"
ASSISTANT_UI = Path(__file__).parent / "assistant_ui"
SEQUENCE_COUNT = 500
SEQUENCES_PER_TEST = 50
LATENCIES_MS = [0, 0, 0, 0, 30, 100, 300]
BACKENDS = {
    "python": {
        "models": ["scripted", "scripted", "scripted", "pydantic-ai"],
        "kinds": ["text", "client_tool", "approved_tool"],
        "transports": ["default", "direct", "proxied"],
    },
    "typescript": {
        "models": ["streamText"],
        "kinds": ["text", "client_tool", "approved_tool", "server_tool"],
        "transports": ["default", "direct"],
    },
}
"""The features that each backend supports. Only the Python backend serves the official transport (``proxied``)."""
PYTHON = pytest.param("python", marks=pytest.mark.nightly(part="ai-frontends"))
TYPESCRIPT = pytest.param("typescript", marks=pytest.mark.nightly(part="ai-typescript"))


@contextlib.contextmanager
def typescript_backend() -> Iterator[list[str]]:
    """Yield the command that runs backend.mjs, which loads one copy of the package for each version of the AI SDK."""
    with npm.workspace(PROJECT / "backend.mjs", project=PROJECT) as folder:
        for version, package in [("v6", "ai"), ("v7", "ai-7")]:
            modules = folder / version / "node_modules"
            shutil.copytree(folder / "node_modules", modules)
            (modules / "ai").symlink_to(folder.parent / "node_modules" / package)
            shutil.copy(PROJECT / "application.mjs", modules.parent)
        yield [*npm.commands()[0], str(folder / "backend.mjs")]


@contextlib.contextmanager
def running_application(folder: Path, language: str) -> Iterator[dict[str, Any]]:
    """Run a node and two backends, and yield the configuration of page.mjs."""
    key = secrets.token_hex(32)
    auth_file = folder / "auth.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{key}"]\n')
    auth_file.chmod(0o600)
    with running_server("--in-memory", auth_file=str(auth_file)) as node, contextlib.ExitStack() as stack:
        if language == "python":
            program = [sys.executable, "-m", "tests.interop.ai_sdk.backend", f"{LOOPBACK}:{node.ports['grpc']}"]
        else:
            program = stack.enter_context(typescript_backend())
        command = [*program, node.stream(""), key]
        backends = [Process(command, clean_environment(), ROOT, folder / f"backend-{index}.log") for index in range(2)]
        for backend in backends:
            stack.callback(backend.kill)
        for backend in backends:
            backend.wait_ready()
        urls = [backend.ready_line.split()[1] for backend in backends]
        yield {"backends": urls, "readUrl": node.stream(""), "firstBackendPid": backends[0].pid, **BACKENDS[language]}


@pytest.fixture(scope="module", params=[PYTHON, TYPESCRIPT])
def application(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    with running_application(tmp_path_factory.mktemp("application"), request.param) as config:
        yield config


def run(script: str, timeout_s: float, **config: Any) -> str:
    imports = [PROJECT / "page.mjs"]
    return npm.run_script(PROJECT / script, [json.dumps(config)], timeout_s, PROJECT, imports=imports)


@pytest.mark.parametrize("first_seed", range(0, SEQUENCE_COUNT, SEQUENCES_PER_TEST))
def test_prompt_and_pages_agree_after_random_actions(application: dict[str, Any], first_seed: int) -> None:
    seeds = list(range(first_seed, first_seed + SEQUENCES_PER_TEST))
    print(run("sequences.mjs", 300, **application, seeds=seeds, latenciesMs=LATENCIES_MS))


@pytest.mark.parametrize(
    "scenario",
    [
        "change_between_history_and_resume",
        "approval_keeps_question_that_page_has_missed",
        "approval_keeps_edit_that_page_has_missed",
        "tool_result_survives_late_chunks_of_replaced_answer",
        "tool_result_survives_late_resume",
        "ended_sync_leaves_response_running",
        "stop_does_not_restart_continuation",
        "synced_page_removes_only_what_it_has_shown",
        "synced_page_keeps_local_change",
        "pages_follow_backend_updates",
        "synced_page_reports_missed_failure_once",
        "stop_before_headers",
        "stop_keeps_result_for_next_request",
        "later_turn_between_history_and_resume",
        "retry_after_refused_approval",
        "retry_while_own_answer_is_silent",
        "earlier_response_keeps_unsent_question",
        "removal_drops_question_whose_response_was_lost",
        "token_expires_during_direct_read",
    ],
)
def test_scenario(application: dict[str, Any], scenario: str) -> None:
    run("scenarios.mjs", 120, **application, scenario=scenario)


@pytest.mark.parametrize("application", [PYTHON], indirect=True)
def test_pages_show_converted_provider_streams(application: dict[str, Any]) -> None:
    recordings = [stream.name for stream in STREAMS]
    run("scenarios.mjs", 120, **application, scenario="provider_recordings", recordings=recordings)


@pytest.mark.parametrize("language", [PYTHON, TYPESCRIPT])
def test_pages_recover_from_killed_backend(tmp_path: Path, language: str) -> None:
    with running_application(tmp_path, language) as config:
        run("scenarios.mjs", 120, **config, scenario="killed_backend")


def test_assistant_ui_edits_reloads_and_switches_branches(application: dict[str, Any]) -> None:
    npm.run_script(ASSISTANT_UI / "branches.mjs", application["backends"], 120, ASSISTANT_UI)
