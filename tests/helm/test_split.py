"""The Jobs and the safety checks of the procedure that adds shards."""

from pathlib import Path

import pytest

from tests.helm.rendering import HelmError, Object, find_all, find_one, render
from tests.helm.test_chart import all_helm_majors
from tests.helm.test_scaling import NAME, NAMESPACE_PATH, make_claims, upgrade

pytestmark = pytest.mark.integration

BACKUP_ID = "20261220T055238Z-1234"
FINAL = {"backup.repository": "s3://backups", "backup.final": "true"}
SPLIT = {"backup.repository": "s3://backups", "backup.split": "true", "backup.restore": BACKUP_ID, "shards": "4"}


def command_of(job: Object) -> str:
    return str(job["spec"]["template"]["spec"]["containers"][0]["args"][0])


def names_of(objects: list[Object]) -> set[str]:
    return {manifest["metadata"]["name"] for manifest in objects}


def test_only_the_final_backup_seals_the_deployment() -> None:
    objects = render(settings=FINAL | {"backup.enabled": "true"})
    assert "--final" in command_of(find_one(objects, "Job"))
    assert "--final" not in command_of(find_one(objects, "CronJob")["spec"]["jobTemplate"])


def test_split_fills_only_claims_of_the_new_count() -> None:
    objects = render(settings=SPLIT)
    claims = names_of(find_all(objects, "PersistentVolumeClaim"))
    assert claims == names_of(make_claims(4, [0]))
    assert claims.isdisjoint(names_of(make_claims(1, [0]) + make_claims(2, [0])))
    command = command_of(find_one(objects, "Job", f"{NAME}-s3-restore"))
    assert f"--node {NAME}-s3-0 --split-into 4 --shard 3 --backup {BACKUP_ID}" in command


@pytest.mark.parametrize("kind", ["Service", "Deployment"])
def test_shard_count_changes_neither_services_nor_gateways(kind: str) -> None:
    assert find_all(render(settings={"shards": "1"}), kind) == find_all(render(settings={"shards": "4"}), kind)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (SPLIT | {"backup.restore": "latest"}, "needs the ID of the final backup"),
        (SPLIT | {"backup.restore": ""}, "needs the ID of the final backup"),
        (SPLIT | {"shards": "1"}, "needs the new shard count"),
        (FINAL | {"backup.repository": ""}, "backup.repository must be"),
        (FINAL | {"nodes.persistence.retentionPolicy.whenDeleted": "Delete"}, "would delete the old volumes"),
    ],
)
def test_rejects_unsafe_values(settings: dict[str, str], message: str) -> None:
    with pytest.raises(HelmError, match=message):
        render(settings=settings)


@all_helm_majors
def test_upgrade_cannot_seal_the_deployment(major: int, tmp_path: Path) -> None:
    service = {f"{NAMESPACE_PATH}/services/{NAME}": find_one(render(), "Service", NAME)}
    with pytest.raises(HelmError, match="only for `helm template`"):
        upgrade(major, tmp_path, 3, *map("=".join, FINAL.items()), other_objects=service)


@all_helm_majors
@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 4), (2, 1)])
def test_count_changes_once_nodes_are_stopped_and_every_shard_has_a_claim(
    major: int, tmp_path: Path, before: int, after: int
) -> None:
    def switch(running: int | None, claims: list[Object]) -> None:
        upgrade(major, tmp_path, running, f"shards={after}", shards=before, claims=(0, 1, 2), other_claims=claims)

    restored = make_claims(after, [0])
    with pytest.raises(HelmError, match=f"from {before} to {after}: StatefulSet"):
        switch(3, restored)
    with pytest.raises(HelmError, match=f"from {before} to {after}: PersistentVolumeClaim"):
        switch(None, restored[:-1])
    switch(None, restored)


@all_helm_majors
def test_ignores_unrelated_claims(major: int, tmp_path: Path) -> None:
    unlabeled = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "backups"}}
    upgrade(major, tmp_path, None, "shards=2", other_claims=[unlabeled, *make_claims(1, [0], release="other")])


@all_helm_majors
def test_nodes_start_only_after_the_restore_has_succeeded(major: int, tmp_path: Path) -> None:
    def start(status: dict[str, int]) -> None:
        job = find_one(render(settings=SPLIT), "Job", f"{NAME}-s1-restore") | {"status": status}
        jobs = {f"/apis/batch/v1/namespaces/ns/jobs/{NAME}-s1-restore": job}
        upgrade(major, tmp_path, None, "shards=4", shards=4, claims=(0,), other_objects=jobs)

    with pytest.raises(HelmError, match=f"Job {NAME}-s1-restore has not succeeded"):
        start({"failed": 1})
    start({"failed": 1, "succeeded": 1})
