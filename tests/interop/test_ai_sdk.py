"""``UIMessageStreams`` and ``syncChat`` against the real AI SDK, with two backend processes and authentication on."""

import contextlib
import json
import secrets
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.client.ai.corpus import STREAMS
from tests.support import npm
from tests.support.server_process import LOOPBACK, ROOT, Process, clean_environment, running_server

pytestmark = pytest.mark.nightly(part="ai-frontends")

PROJECT = Path(__file__).parent / "ai_sdk"
ASSISTANT_UI = Path(__file__).parent / "assistant_ui"
SEQUENCE_COUNT = 500
SEQUENCES_PER_TEST = 50


@contextlib.contextmanager
def running_application(folder: Path) -> Iterator[dict[str, Any]]:
    """Run a node and two backends, and yield the configuration of page.mjs."""
    key = secrets.token_hex(32)
    auth_file = folder / "auth.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{key}"]\n')
    auth_file.chmod(0o600)
    with running_server("--in-memory", auth_file=str(auth_file)) as node, contextlib.ExitStack() as stack:
        arguments = [f"{LOOPBACK}:{node.ports['grpc']}", node.stream(""), key]
        command = [sys.executable, "-m", "tests.interop.ai_sdk.backend", *arguments]
        backends = [Process(command, clean_environment(), ROOT, folder / f"backend-{index}.log") for index in range(2)]
        for backend in backends:
            stack.callback(backend.kill)
        for backend in backends:
            backend.wait_ready()
        urls = [backend.ready_line.split()[1] for backend in backends]
        yield {"backends": urls, "readUrl": node.stream(""), "firstBackendPid": backends[0].pid}


@pytest.fixture(scope="module")
def application(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    with running_application(tmp_path_factory.mktemp("application")) as config:
        yield config


def run(script: str, timeout_s: float, **config: Any) -> str:
    imports = [PROJECT / "page.mjs"]
    return npm.run_script(PROJECT / script, [json.dumps(config)], timeout_s, PROJECT, imports=imports)


@pytest.mark.parametrize("first_seed", range(0, SEQUENCE_COUNT, SEQUENCES_PER_TEST))
def test_prompt_and_pages_agree_after_random_actions(application: dict[str, Any], first_seed: int) -> None:
    seeds = list(range(first_seed, first_seed + SEQUENCES_PER_TEST))
    print(run("sequences.mjs", 300, **application, seeds=seeds))


@pytest.mark.parametrize(
    "scenario",
    [
        "provider_recordings",
        "change_between_history_and_resume",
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
        "token_expires_during_direct_read",
    ],
)
def test_scenario(application: dict[str, Any], scenario: str) -> None:
    run("scenarios.mjs", 120, **application, scenario=scenario, recordings=[stream.name for stream in STREAMS])


def test_pages_recover_from_killed_backend(tmp_path: Path) -> None:
    with running_application(tmp_path) as config:
        run("scenarios.mjs", 120, **config, scenario="killed_backend")


def test_assistant_ui_edits_reloads_and_switches_branches(application: dict[str, Any]) -> None:
    npm.run_script(ASSISTANT_UI / "branches.mjs", application["backends"], 120, ASSISTANT_UI)
