"""A LangGraph graph survives the death of the leader and of its own process, on three nodes."""

import json
import sys
from pathlib import Path

import pytest

from durable_streams_client.integrations.langgraph import DurableStreamsSaver
from durable_streams_client.sync import Client
from tests.e2e.test_sdk import kill_leader, wait_for_leader
from tests.e2e.three_nodes import three_node_cluster
from tests.support.server_process import LOOPBACK, ROOT, Process, clean_environment, wait_until

pytestmark = pytest.mark.nightly(part="e2e")

STEPS = 200
CONFIG = {"configurable": {"thread_id": "job"}}


def test_killed_graph_resumes_in_another_process_without_repeating_nodes(tmp_path: Path) -> None:
    with three_node_cluster(tmp_path) as servers:
        target = ",".join(f"{LOOPBACK}:{server.ports['grpc']}" for server in servers.values())

        def start_worker(mode: str) -> Process:
            command = [sys.executable, "-m", "tests.e2e.langgraph_worker", target, mode, str(STEPS)]
            return Process(command, clean_environment(), ROOT, tmp_path / f"{mode}.log")

        with Client(target) as client:
            saver = DurableStreamsSaver(client)

            def is_fast_node_saved() -> bool:
                return any(write[1:] == ("log", ["fast"]) for write in saver.get_tuple(CONFIG).pending_writes)

            first = start_worker("start")
            try:
                first.wait_line("10")
                kill_leader(servers)
                first.wait_line("slow")
                wait_until(is_fast_node_saved, "the result of the fast node was not saved")
            finally:
                first.kill()
            wait_for_leader(servers).kill()
            second = start_worker("resume")
            assert second.wait() == 0, second.stderr

            counted = [str(step) for step in range(STEPS)]
            assert sorted(first.stdout_lines) == sorted([*counted, "fast", "slow"])
            *started, result = second.stdout_lines
            assert started == ["slow", "end"]
            assert json.loads(result) == [*counted, "fast", "slow", "end"]
            assert [item.metadata["step"] for item in saver.list(CONFIG)] == list(range(STEPS + 2, -2, -1))
