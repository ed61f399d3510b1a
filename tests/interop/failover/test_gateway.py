"""Leader kills under official clients that use a gateway."""

from pathlib import Path

import pytest

from tests.interop.failover import faults
from tests.interop.failover.clients import AI_SDK, CLIENTS, TANSTACK_AI
from tests.interop.failover.deployment import running_deployment
from tests.interop.failover.workload import Cell, running_workload

ANSWERS_PER_TRANSPORT = 15
KILLS = 10


@pytest.mark.integration
def test_clients_survive_leader_kill(tmp_path: Path) -> None:
    with running_deployment(tmp_path) as deployment:
        (gateway,) = deployment.start_gateways(1, deployment.nodes)
        cells = [Cell(client, "gateway", gateway.url, gateway.url) for client in CLIENTS]
        with running_workload(deployment, cells) as workload:
            workload.allow_messages()
            workload.wait_for_progress()
            faults.kill_leader(deployment, workload, deployment.leader(0))
            workload.check()


@pytest.mark.nightly(part="failover")
@pytest.mark.parametrize("shards", [1, 2])
def test_thirty_answers_survive_ten_leader_kills(tmp_path: Path, shards: int) -> None:
    with running_deployment(tmp_path, shards=shards) as deployment:
        (gateway,) = deployment.start_gateways(1, deployment.nodes)
        cells = [
            Cell(client, f"answer {number}", gateway.url, gateway.url, number % shards)
            for client in (AI_SDK, TANSTACK_AI)
            for number in range(ANSWERS_PER_TRANSPORT)
        ]
        with running_workload(deployment, cells) as workload:
            workload.allow_messages()
            workload.wait_for_progress()
            for kill in range(KILLS):
                leader = deployment.leader(kill % shards)
                holding = deployment.other_members(leader) if kill < KILLS // 2 else [leader]
                faults.kill_node(workload, leader, holding=holding)
            workload.check()
