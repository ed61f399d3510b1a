"""The chart's quorum safety checks, which inspect the live cluster during an install or upgrade."""

import copy
from pathlib import Path
from typing import Any

import pytest

from tests.helm.api_server import serving
from tests.helm.rendering import CHART, GOOD, RefusedError, helm, one, render
from tests.helm.test_chart import majors

pytestmark = pytest.mark.integration

NAME = "rel-durable-streams"
PLACE = "/api/v1/namespaces/ns"


def upgrade(
    major: int, folder: Path, running: int | None, *settings: str, ready: str = "", claims: tuple[int, ...] = ()
) -> str:
    """Render against a fake cluster with ``running`` replicas, or with no StatefulSet if it is None.

    ``ready`` has one character per pod: ``+`` for ready and ``-`` for not ready.
    """
    there = copy.deepcopy(one(render(), "StatefulSet"))
    owner = {"meta.helm.sh/release-name": "rel", "meta.helm.sh/release-namespace": "ns"}
    there["metadata"] |= {"namespace": "ns", "annotations": owner}
    there["spec"]["replicas"] = running
    path = f"/apis/apps/v1/namespaces/ns/statefulsets/{there['metadata']['name']}"
    objects: dict[str, Any] = {} if running is None else {path: there}
    for ordinal, sign in enumerate(ready):
        conditions = [{"type": "PodScheduled", "status": "True"}, {"type": "Ready", "status": str(sign == "+")}]
        objects[f"{PLACE}/pods/{NAME}-{ordinal}"] = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": f"{NAME}-{ordinal}"},
            "status": {"conditions": conditions},
        }
    for ordinal in claims:
        name = f"data-{NAME}-{ordinal}"
        claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}}
        objects[f"{PLACE}/persistentvolumeclaims/{name}"] = claim
    words = [word for item in (*map("=".join, GOOD.items()), *settings) for word in ("--set", item)]
    words += ["--namespace", "ns", "--dry-run=server", "--disable-openapi-validation"]
    with serving(objects, folder) as config:
        return helm(major, "template", "rel", str(CHART), *words, env={"KUBECONFIG": str(config)})


@majors
def test_fewer_are_refused_with_the_commands_that_come_first(major: int, tmp_path: Path) -> None:
    with pytest.raises(RefusedError) as refused:
        upgrade(major, tmp_path, 5, "nodes.replicas=3")
    text = str(refused.value)
    first, second = (
        f"exec -n ns rel-durable-streams-0 -- durable-streams admin remove rel-durable-streams-{n}" for n in "43"
    )
    assert text.index(first) < text.index(second)
    assert "admin remove rel-durable-streams-2" not in text
    assert "--set nodes.confirmScaleDownTo=3" in text


@majors
def test_that_some_were_removed_once_is_no_leave_for_later(major: int, tmp_path: Path) -> None:
    """``--reuse-values`` keeps the confirmation, but it applies only to the replica count that it names."""
    with pytest.raises(RefusedError):
        upgrade(major, tmp_path, 3, "nodes.replicas=1", "nodes.confirmScaleDownTo=3")


@majors
def test_what_was_said_when_some_were_removed_is_taken_back_before_there_are_more(major: int, tmp_path: Path) -> None:
    """A leftover confirmation would silently approve the next scale-down."""
    with pytest.raises(RefusedError, match=r"set nodes.confirmScaleDownTo=0"):
        upgrade(major, tmp_path, 1, "nodes.replicas=3", "nodes.confirmScaleDownTo=1")


@majors
@pytest.mark.parametrize(
    ("running", "settings"),
    [
        pytest.param(None, (), id="fresh install"),
        pytest.param(3, (), id="same size"),
        pytest.param(1, (), id="scale up"),
        pytest.param(5, ("nodes.confirmScaleDownTo=3",), id="confirmed scale down"),
    ],
)
def test_whatever_else_is_not(major: int, tmp_path: Path, running: int | None, settings: tuple[str, ...]) -> None:
    assert "kind: StatefulSet" in upgrade(major, tmp_path, running, *settings)


@majors
@pytest.mark.parametrize("ready", ["-++", "+-+", "--+++", "-+-++"])
def test_an_upgrade_that_takes_the_majority_is_refused(major: int, tmp_path: Path, ready: str) -> None:
    """Kubernetes restarts pods from the highest ordinal down, regardless of the state of lower ones."""
    settings = (f"nodes.replicas={len(ready)}",)
    with pytest.raises(RefusedError, match=r"-\d is not ready, so restarting .* nodes.allowUnsafeUpgrade=true"):
        upgrade(major, tmp_path, len(ready), *settings, ready=ready)
    upgrade(major, tmp_path, len(ready), *settings, "nodes.allowUnsafeUpgrade=true", ready=ready)


@majors
@pytest.mark.parametrize("ready", ["+++", "++-", "---", "-++++", "+", "-"])
def test_one_that_leaves_a_majority_or_mends_it_is_not(major: int, tmp_path: Path, ready: str) -> None:
    upgrade(major, tmp_path, len(ready), f"nodes.replicas={len(ready)}", ready=ready)


@majors
def test_volumes_of_more_nodes_than_there_are_to_be(major: int, tmp_path: Path) -> None:
    upgrade(major, tmp_path, None, claims=(0, 1, 2))
    with pytest.raises(
        RefusedError, match=r"data-rel-durable-streams-1 exists: an earlier installation had more nodes"
    ):
        upgrade(major, tmp_path, None, "nodes.replicas=1", claims=(0, 1, 2))
    upgrade(major, tmp_path, None, "nodes.replicas=1", "nodes.confirmScaleDownTo=1", claims=(0, 1, 2))
