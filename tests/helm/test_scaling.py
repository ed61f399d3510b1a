"""The chart's quorum safety checks, which inspect the live cluster during an install or upgrade."""

import copy
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.helm.api_server import fake_api_server
from tests.helm.rendering import CHART, MINIMAL_VALUES, HelmError, Object, find_all, helm, render
from tests.helm.test_chart import all_helm_majors

pytestmark = pytest.mark.integration

NAME = "rel-durable-streams"
NAMESPACE_PATH = "/api/v1/namespaces/ns"


def make_claims(shards: int, ordinals: Sequence[int], release: str = "rel") -> list[Object]:
    """Return the claims that Kubernetes creates for these ordinals of every shard."""
    claims = []
    for stateful_set in find_all(render(settings={"shards": str(shards)}, release=release), "StatefulSet"):
        template = stateful_set["spec"]["volumeClaimTemplates"][0]["metadata"]
        for ordinal in ordinals:
            metadata = template | {"name": f"{template['name']}-{stateful_set['metadata']['name']}-{ordinal}"}
            claims.append({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata})
    return claims


def upgrade(
    major: int,
    folder: Path,
    running: int | None,
    *settings: str,
    ready: str = "",
    claims: tuple[int, ...] = (),
    shards: int = 1,
    other_claims: Sequence[Object] = (),
    other_objects: Mapping[str, Object] | None = None,
) -> str:
    """Render against a fake cluster of ``shards`` shards with ``running`` replicas, or no StatefulSet if it is None.

    ``ready`` has one character per pod of the last shard: ``+`` for ready and ``-`` for not ready.
    ``claims`` has the ordinals of the claims that exist in every shard. ``other_objects`` are keyed by API path.
    """
    objects: dict[str, Any] = dict(other_objects or {})
    for stateful_set in copy.deepcopy(find_all(render(settings={"shards": str(shards)}), "StatefulSet")):
        name = stateful_set["metadata"]["name"]
        owner = {"meta.helm.sh/release-name": "rel", "meta.helm.sh/release-namespace": "ns"}
        stateful_set["metadata"] |= {"namespace": "ns", "annotations": owner}
        stateful_set["spec"]["replicas"] = running
        if running is not None:
            objects[f"/apis/apps/v1/namespaces/ns/statefulsets/{name}"] = stateful_set
    claims_path = f"{NAMESPACE_PATH}/persistentvolumeclaims"
    all_claims = [*make_claims(shards, claims), *other_claims]
    objects[claims_path] = {"apiVersion": "v1", "kind": "PersistentVolumeClaimList", "items": all_claims}
    objects |= {f"{claims_path}/{claim['metadata']['name']}": claim for claim in all_claims}
    for ordinal, sign in enumerate(ready):
        conditions = [{"type": "PodScheduled", "status": "True"}, {"type": "Ready", "status": str(sign == "+")}]
        objects[f"{NAMESPACE_PATH}/pods/{name}-{ordinal}"] = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": f"{name}-{ordinal}"},
            "status": {"conditions": conditions},
        }
    arguments = [word for item in (*map("=".join, MINIMAL_VALUES.items()), *settings) for word in ("--set", item)]
    arguments += ["--namespace", "ns", "--dry-run=server", "--disable-openapi-validation"]
    with fake_api_server(objects, folder) as config:
        return helm(major, "template", "rel", str(CHART), *arguments, env={"KUBECONFIG": str(config)})


@all_helm_majors
def test_unconfirmed_scale_down_lists_remove_commands(major: int, tmp_path: Path) -> None:
    with pytest.raises(HelmError) as raised:
        upgrade(major, tmp_path, 5, "nodes.replicas=3")
    text = str(raised.value)
    first, second = (
        f"exec -n ns rel-durable-streams-0 -- durable-streams admin remove rel-durable-streams-{n}" for n in "43"
    )
    assert text.index(first) < text.index(second)
    assert "admin remove rel-durable-streams-2" not in text
    assert "--set nodes.confirmScaleDownTo=3" in text


@all_helm_majors
def test_old_confirmation_does_not_allow_further_scale_down(major: int, tmp_path: Path) -> None:
    """``--reuse-values`` keeps the confirmation, but it applies only to the replica count that it names."""
    with pytest.raises(HelmError):
        upgrade(major, tmp_path, 3, "nodes.replicas=1", "nodes.confirmScaleDownTo=3")


@all_helm_majors
def test_scale_up_requires_clearing_confirmation(major: int, tmp_path: Path) -> None:
    """A leftover confirmation would silently approve the next scale-down."""
    with pytest.raises(HelmError, match=r"set nodes.confirmScaleDownTo=0"):
        upgrade(major, tmp_path, 1, "nodes.replicas=3", "nodes.confirmScaleDownTo=1")


@all_helm_majors
@pytest.mark.parametrize(
    ("running", "settings"),
    [
        pytest.param(None, (), id="fresh install"),
        pytest.param(3, (), id="same size"),
        pytest.param(1, (), id="scale up"),
        pytest.param(5, ("nodes.confirmScaleDownTo=3",), id="confirmed scale down"),
    ],
)
def test_allows_safe_replica_changes(
    major: int, tmp_path: Path, running: int | None, settings: tuple[str, ...]
) -> None:
    assert "kind: StatefulSet" in upgrade(major, tmp_path, running, *settings)


@all_helm_majors
@pytest.mark.parametrize("ready", ["-++", "+-+", "--+++", "-+-++"])
def test_rejects_upgrade_that_would_lose_quorum(major: int, tmp_path: Path, ready: str) -> None:
    """Kubernetes restarts pods from the highest ordinal down, regardless of the state of lower ones."""
    settings = (f"nodes.replicas={len(ready)}",)
    with pytest.raises(HelmError, match=r"-\d is not ready, so restarting .* nodes.allowUnsafeUpgrade=true"):
        upgrade(major, tmp_path, len(ready), *settings, ready=ready)
    upgrade(major, tmp_path, len(ready), *settings, "nodes.allowUnsafeUpgrade=true", ready=ready)


@all_helm_majors
@pytest.mark.parametrize("ready", ["+++", "++-", "---", "-++++", "+", "-"])
def test_allows_upgrade_that_keeps_or_restores_quorum(major: int, tmp_path: Path, ready: str) -> None:
    upgrade(major, tmp_path, len(ready), f"nodes.replicas={len(ready)}", ready=ready)


@all_helm_majors
def test_leftover_claims_of_larger_cluster_require_confirmation(major: int, tmp_path: Path) -> None:
    upgrade(major, tmp_path, None, claims=(0, 1, 2))
    with pytest.raises(HelmError, match=r"data-rel-durable-streams-1 exists: an earlier installation had more nodes"):
        upgrade(major, tmp_path, None, "nodes.replicas=1", claims=(0, 1, 2))
    upgrade(major, tmp_path, None, "nodes.replicas=1", "nodes.confirmScaleDownTo=1", claims=(0, 1, 2))


@all_helm_majors
@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 1), (2, 3)])
@pytest.mark.parametrize(("running", "claims"), [(3, ()), (None, (0, 1, 2))], ids=["upgrade", "reinstall"])
def test_rejects_another_shard_count(
    major: int, tmp_path: Path, before: int, after: int, running: int | None, claims: tuple[int, ...]
) -> None:
    with pytest.raises(HelmError, match=rf"cannot change shards from {before} to {after}: .* Set shards={before}"):
        upgrade(major, tmp_path, running, f"shards={after}", claims=claims, shards=before)
    upgrade(major, tmp_path, running, f"shards={before}", claims=claims, shards=before)


@all_helm_majors
def test_unconfirmed_scale_down_lists_remove_commands_of_every_shard(major: int, tmp_path: Path) -> None:
    with pytest.raises(HelmError) as raised:
        upgrade(major, tmp_path, 5, "shards=2", shards=2)
    for shard, name in enumerate((NAME, f"{NAME}-s1")):
        assert f"exec -n ns {name}-0 -- durable-streams admin remove {name}-4 --shard {shard}" in str(raised.value)


@all_helm_majors
def test_rejects_upgrade_that_would_lose_the_quorum_of_one_shard(major: int, tmp_path: Path) -> None:
    with pytest.raises(HelmError, match=f"{NAME}-s1-0 is not ready, so restarting {NAME}-s1-1"):
        upgrade(major, tmp_path, 3, "shards=2", ready="-++", shards=2)
