"""Checks of ``docs/operations/kubernetes.md`` that need no cluster. ``tests/kubernetes`` runs its commands."""

import re
from pathlib import Path

import pytest

from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Config
from tests.helm.rendering import MINIMAL_VALUES, find_one, render
from tests.kubernetes import guide
from tests.support import doc_blocks

pytestmark = pytest.mark.integration

PAGE = (doc_blocks.ROOT / "docs/operations/kubernetes.md").read_text()
ENVIRONMENT = {"DURABLE_STREAMS_ADVERTISE": "node.test", "DURABLE_STREAMS_PROXY_SECRET": 32 * "s"}


def test_documented_values_are_valid(tmp_path: Path) -> None:
    blocks = [block for section in guide.VALUES.values() for block in section]
    blocks += [block.code for block in doc_blocks.read_inputs("docs/operations/postgres.md", "values")]
    for number, block in enumerate(blocks):
        values = tmp_path / f"{number}.yaml"
        values.write_text(block)
        settings = {key: value for key, value in MINIMAL_VALUES.items() if not block.startswith(key.partition(".")[0])}
        objects = render(values=values, settings=settings)
        if "config:" in block:
            for component, config in (("nodes", Config), ("gateway", GatewayConfig)):
                text = find_one(objects, "ConfigMap", f"rel-durable-streams-{component}")["data"][
                    "durable-streams.toml"
                ]
                config.load({}, ENVIRONMENT, text)


def test_commands_do_not_wait_for_the_deletion_of_node_pods() -> None:
    """kubectl can mistake a StatefulSet's new pod for the deleted one, and wait forever (Kubernetes issue 135562)."""
    commands = re.findall(r"kubectl .*delete pod .*", PAGE.replace("\\\n", ""))
    node_commands = [command for command in commands if "component=debug" not in command]
    assert node_commands
    assert [command for command in node_commands if "--wait=false" not in command] == []


def test_selectors_exclude_other_charts_of_the_release() -> None:
    selectors = re.findall(r"app\.kubernetes\.io/instance=.*", PAGE)
    assert selectors
    assert [selector for selector in selectors if "app.kubernetes.io/name" not in selector] == []
