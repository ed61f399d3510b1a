"""The procedures of ``docs/operations/kubernetes.md`` work on real Kubernetes and lose no acknowledged append."""

import contextlib
import json
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from durable_streams_cluster.common.version import __version__
from tests.kubernetes.cluster import TIMEOUT_S, running_kubernetes
from tests.kubernetes.release import NAME, NODES_HOST, Release, shard_name

REPOSITORY = "registry.example.com/durable-streams"
SMALL_REQUESTS = {"resources": {"requests": {"cpu": "50m", "memory": "128Mi"}}}
"""Lets twelve nodes and three gateways fit on a machine with two cores."""
SHARD_COMMANDS = {("Remove nodes from every shard", 0), ("Recover one shard", 0), ("Recover one shard", 1)}
"""The guide's shell blocks that need several shards, as (heading, index)."""
SYNCED_STREAM = "app/db"
HISTORY_LINES = 5_000
"""Makes a stream large enough to be moved to the bucket."""
BACKUP_CLAIM = {
    "apiVersion": "v1",
    "kind": "PersistentVolumeClaim",
    "metadata": {"name": "backups"},
    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
}


def _wait_until(condition: Callable[[], bool], description: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(1)


def _is_ready(pod: Mapping[str, Any]) -> bool:
    return any((item["type"], item["status"]) == ("Ready", "True") for item in pod["status"].get("conditions", ()))


def prepare_namespace(release: Release) -> None:
    """Run the first command of the installation, and configure a bucket and backups."""
    kubernetes = release.kubernetes
    blocks = release.commands["Install the chart"]
    create_namespace, blocks[0] = blocks[0].split("\n", 1)
    kubernetes.run(create_namespace)
    keys = " ".join(f"--from-literal={key}=${key}" for key in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"))
    kubernetes.run(f"kubectl -n streams create secret generic history {keys}")
    kubernetes.run(f"echo '{json.dumps(BACKUP_CLAIM)}' | kubectl -n streams create -f -")
    for heading in ("Install the chart", "Keep history in a bucket", "Schedule backups"):
        release.set_documented_values(heading)
    release.set_values(
        {
            "nodes": SMALL_REQUESTS | {"config": {"pack-after": "5s"}},
            "gateway": SMALL_REQUESTS,
            "bucket": {"endpoint": kubernetes.env["AWS_ENDPOINT_URL"]},
            # A scheduled backup must not start during the test.
            "backup": {"schedule": f"0 {(time.localtime().tm_hour + 12) % 24} * * *"},
        }
    )


def install(release: Release) -> None:
    assert re.search(r"Phase: +Succeeded", release.run("Install the chart"))
    release.run("Check the cluster")
    release.check_voters(3)
    with pytest.raises(AssertionError, match='violates PodSecurity "restricted'):
        release.kubernetes.run(f"kubectl -n streams run unrestricted --image {REPOSITORY}")


def _create_secrets(release: Release) -> None:
    heading = "Enable TLS and authentication"
    kubernetes = release.kubernetes
    release.run(heading, 0)
    token = kubernetes.run("durable-streams token mint --auth-file keys/auth.toml --all '*'").strip()
    kubernetes.env |= {"DURABLE_STREAMS_TOKEN": token, "DURABLE_STREAMS_CA": "keys/ca.crt"}
    release.set_documented_values(heading)


def install_two_shards(release: Release) -> None:
    """Install with TLS and tokens from the start, and with gateways that serve gRPC."""
    release.set_documented_values("Run several shards")
    release.set_values({"gateway": {"grpc": True, "tls": True}})
    _create_secrets(release)
    assert re.search(r"Phase: +Succeeded", release.run("Install the chart"))
    release.run("Check the cluster")
    release.check_voters(3)
    release.set_values({"shards": 3})
    with pytest.raises(AssertionError, match="cannot change shards from 2 to 3"):
        release.apply()
    release.set_values({"shards": 2})


def enable_tls_and_tokens(release: Release) -> None:
    heading = "Enable TLS and authentication"
    kubernetes = release.kubernetes
    _create_secrets(release)
    with release.under_load("tls", may_fail=True, targets=[release.gateway_url]):
        release.run(heading, 1)
    for origin in (release.gateway_url, f"https://{NODES_HOST}:4437"):
        assert release.http_status(f"{origin}/v1/stream/tls/0") == 401
    _check_gateway_isolation(release)
    reader_token = release.run(heading, 2).strip()
    with pytest.raises(AssertionError, match="exit code 3"):  # The token is accepted, and the stream is not found.
        kubernetes.run(f"durable-streams read chats/42 --target {release.gateway_url} --token {reader_token}")


def _check_gateway_isolation(release: Release) -> None:
    """Assert that the gateways have neither the nodes' private key nor their ServiceAccount."""
    _wait_until(lambda: len(release.pods("gateway")) == 2, "the old gateways have stopped")
    for name, pod in release.pods("gateway").items():
        assert pod["spec"]["serviceAccountName"] == f"{NAME}-gateway"
        files = release.kubernetes.run(f"kubectl -n streams exec {name} -- ls /etc/durable-streams-tls")
        assert files.split() == ["ca.crt"]


def write_history(release: Release) -> None:
    """Write streams that all later steps must read from the bucket."""
    for number in range(8):
        stream = release.path_on(number % len(release.shards), f"history/{number}")
        release.kubernetes.run(
            f"seq 0 {HISTORY_LINES - 1} | curl --silent --show-error --fail --cacert keys/ca.crt --request PUT "
            '--header "Authorization: Bearer $DURABLE_STREAMS_TOKEN" --header "Content-Type: text/plain" '
            f"--data-binary @- {release.gateway_url}/v1/stream/{stream}"
        )
        release.acknowledged[stream] = HISTORY_LINES
    _wait_until(
        lambda: all(release.status(shard)["bucket"]["live_objects"] for shard in release.shards),
        "every shard has objects in the bucket",
    )


def upgrade(release: Release) -> None:
    release.set_values({"image": {"tag": "next"}})
    with release.under_load("upgrade", may_fail=False):
        release.apply()
        _wait_until(lambda: len(release.pods("gateway")) == 2, "the old gateways have stopped")
    for name, pod in (release.pods("node") | release.pods("gateway")).items():
        assert pod["spec"]["containers"][0]["image"] == f"{REPOSITORY}:next"
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 0
        # A node logs this after ten seconds without a leader, for example if its peers wait for the DNS cache.
        assert "not serving requests yet" not in release.kubernetes.run(f"kubectl -n streams logs {name}")


def scale_up_and_down(release: Release) -> None:
    uids = {name: pod["metadata"]["uid"] for name, pod in release.pods("node").items()}
    with release.under_load("scale", may_fail=False):
        release.set_documented_values("Add nodes")
        release.apply()
        release.check_voters(5)
        release.set_values({"nodes": {"replicas": 3}})
        with pytest.raises(AssertionError, match="cannot scale down from 5 to 3 nodes"):
            release.apply()
        release.run("Remove nodes from every shard" if len(release.shards) > 1 else "Remove nodes", 0)
        release.set_documented_values("Remove nodes")
        release.apply()
        for shard in release.shards:
            release.run("Remove nodes", 1, shard=shard)
    release.check_voters(3)
    assert {name: pod["metadata"]["uid"] for name, pod in release.pods("node").items()} == uids


def replace_volume(release: Release) -> None:
    shard = release.shards[-1]
    lost = f"{shard_name(shard)}-2"
    instance_id = release.voters(shard)[lost]
    release.admin(f"transfer {lost}", shard)
    with release.under_load("volume", may_fail=True):
        # Kill the leader's process first, because a machine that fails does not drain.
        container = release.pods("node")[lost]["status"]["containerStatuses"][0]["containerID"].rpartition("/")[2]
        release.kubernetes.run(f"ctr --namespace k8s.io tasks kill --signal SIGKILL {container}")
        release.run("Replace a lost volume", shard=shard)
        _wait_until(lambda: release.voters(shard).get(lost, instance_id) != instance_id, "the new volume is a voter")
        _wait_until(lambda: _is_ready(release.pods("node")[lost]), "the new pod is ready")


def back_up_and_restore(release: Release) -> None:
    kubernetes = release.kubernetes
    clusters = {release.status(shard)["cluster"] for shard in release.shards}
    with release.under_load("backup", may_fail=False):
        release.run("Schedule backups")
    release.run("Schedule backups")  # Only this backup has the appends that were acknowledged during the first one.
    later_streams = [release.path_on(shard, "after-backup") for shard in release.shards]
    for stream in later_streams:
        kubernetes.run(f"durable-streams create {stream} --target {release.gateway_url}")

    release.run("Restore a backup")
    assert clusters.isdisjoint(release.status(shard)["cluster"] for shard in release.shards)
    release.check_voters(3)
    release.check_streams()
    for stream in later_streams:  # Also shows that the gateways serve the new cluster.
        with pytest.raises(AssertionError, match="exit code 3"):
            kubernetes.run(f"durable-streams read {stream} --target {release.gateway_url} --timeout 2m")
    assert kubernetes.get("jobs -n streams") == [], "a finished Job's pod would block the deletion of its claim"


def recover_from_quorum_loss(release: Release) -> None:
    heading = "Recover from the loss of a majority"
    kubernetes = release.kubernetes
    kubernetes.env["CLUSTER_ID"] = release.status(0)["cluster"]
    kubernetes.run(f"kubectl -n streams delete --wait=false pvc/data-{NAME}-{{1,2}} pod/{NAME}-{{1,2}}")

    # The remaining pods must fail readiness but not liveness, so that Kubernetes does not restart them.
    def survivors() -> list[dict[str, Any]]:
        return [release.pods("node")[f"{NAME}-0"], *release.pods("gateway").values()]

    _wait_until(lambda: not any(map(_is_ready, survivors())), "no remaining pod is ready")
    for pod in survivors():
        ops = "https://{}:4440" if pod["metadata"]["name"] == f"{NAME}-0" else "http://{}:4540"
        origin = ops.format(pod["status"]["podIP"])
        assert (release.http_status(f"{origin}/readyz"), release.http_status(f"{origin}/livez")) == (503, 200)

    assert kubernetes.env["CLUSTER_ID"] in release.run(heading, 0)
    release.run(heading, 1)
    release.check_voters(3)
    release.check_streams()


def recover_one_shard(release: Release) -> None:
    heading = "Recover one shard"
    kubernetes = release.kubernetes
    lost = shard_name(1)
    kubernetes.env["CLUSTER_ID"] = release.status(1)["cluster"]
    with release.under_load("other-shard", may_fail=False, targets=release.gateway_targets, shards=[0]):
        kubernetes.run(f"kubectl -n streams delete --wait=false pvc/data-x2-{lost}-{{1,2}} pod/{lost}-{{1,2}}")
        _wait_until(lambda: not _is_ready(release.pods("node")[f"{lost}-0"]), "the shard is down")
        url = f"{release.gateway_url}/v1/stream/{release.path_on(1, 'missing')}"
        assert release.http_status(url, kubernetes.env["DURABLE_STREAMS_TOKEN"]) == 503
        pods = release.pods("node") | release.pods("gateway")
        assert all(_is_ready(pod) for name, pod in pods.items() if not name.startswith(lost))
        assert kubernetes.env["CLUSTER_ID"] in release.run(heading, 0)
        release.run(heading, 1)
    release.check_voters(3)
    release.check_streams()
    for shard in release.shards:
        kubernetes.run(f"durable-streams create {release.path_on(shard, 'recovered')} --target {release.gateway_url}")


def start_connector(release: Release) -> None:
    release.kubernetes.run("kubectl -n streams create secret generic app-database --from-literal=dsn=$POSTGRES_DSN")
    sync = {
        "enabled": True,
        "existingSecret": "app-database",
        "stream": SYNCED_STREAM,
        "tables": [{"name": "public.numbers"}],
        "compact": False,  # Compaction would hide duplicates.
    }
    release.set_values({"postgresSync": sync | SMALL_REQUESTS})
    release.apply()
    _check_synced_rows(release)


def _check_synced_rows(release: Release) -> None:
    """Assert that the connector delivers every row that exists now exactly once, and the changes in order."""
    count = int(release.kubernetes.run("psql $POSTGRES_DSN --tuples-only --command 'SELECT count(*) FROM numbers'"))

    def read_events() -> list[dict[str, Any]]:
        lines = release.kubernetes.run(f"durable-streams read {SYNCED_STREAM} --target {release.gateway_url}")
        return [event for event in map(json.loads, lines.splitlines()) if event.get("type") == "numbers"]

    _wait_until(lambda: {event["value"]["id"] for event in read_events()} >= set(range(count)), "all rows are synced")
    events = read_events()
    rows = sorted(event["value"]["id"] for event in events)
    assert rows == list(range(len(rows)))
    # The rows of the first snapshot have no transaction ID, and are interleaved with the changes.
    changes = [event["value"]["id"] for event in events if "txid" in event["headers"]]
    assert changes == sorted(changes)
    print(f"synced rows: {len(rows)}")


@contextlib.contextmanager
def _clients_keep_running(release: Release, name: str) -> Iterator[None]:
    """Run the block under load, and assert that the gateways and the connector continue without a restart."""

    def containers() -> set[str]:
        pods = release.pods("gateway") | release.pods("postgres-sync")
        return {pod["status"]["containerStatuses"][0]["containerID"] for pod in pods.values()}

    before = containers()
    with release.under_load(name, may_fail=True):
        yield
    release.check_voters(3)
    release.check_streams()
    _check_synced_rows(release)
    assert containers() == before


def _check_writes_are_refused(release: Release) -> None:
    url = f"{release.gateway_url}/v1/stream/refused"
    token = release.kubernetes.env["DURABLE_STREAMS_TOKEN"]
    _wait_until(lambda: release.http_status(url, token) == 404, "the gateways serve reads")
    assert release.http_status(url, token, "PUT") == 503


def abandon_split(release: Release) -> None:
    """Start the new shards, and return to the old volumes before they accept writes."""
    heading = "Add shards"
    old_volumes = release.volumes()
    with _clients_keep_running(release, "abandoned"):
        release.run(heading, 0)
        _check_writes_are_refused(release)
        release.set_documented_values(heading)
        release.run(heading, 1)
        log = release.kubernetes.run(f"kubectl -n streams logs job/{NAME}-restore")
        assert "does not reach the old deployment" not in log
        release.run(heading, 1)  # The Jobs can be repeated.
        with pytest.raises(AssertionError, match="cannot change shards from 1 to 2"):
            release.apply()
        release.run(heading, 2)
        _check_writes_are_refused(release)
        release.set_values({"shards": 1})
        release.run("Return to the old shards", 0)
        release.run("Return to the old shards", 1)
    assert release.volumes() == old_volumes


def add_shards(release: Release) -> None:
    heading = "Add shards"
    old_count = len(release.shards)
    old_volumes = release.volumes()
    with _clients_keep_running(release, f"split-{old_count}"):
        started_at = time.monotonic()
        release.run(heading, 0)
        release.set_values({"shards": 2 * old_count})
        release.run(heading, 1)
        release.run(heading, 2)
        with pytest.raises(AssertionError, match=r"(?s)inherited objects.*read-only mode is on"):
            release.run("Check the cluster")
        release.check_streams()
        release.run(heading, 3)
        print(f"from {old_count} to {len(release.shards)} shards: {time.monotonic() - started_at:.0f} s")
    assert old_volumes < release.volumes()
    new_volumes = release.volumes() - old_volumes
    if old_count > 1:
        blocks = release.commands["Delete the old volumes"]
        blocks[0] = blocks[0].replace("!durable-streams/shard-count", f"durable-streams/shard-count={old_count}")
    release.run("Schedule backups")
    release.run("Delete the old volumes")
    assert release.volumes() == new_volumes


def enable_gateway_tls(release: Release) -> None:
    release.set_values({"gateway": {"tls": True}})
    release.apply()
    _wait_until(lambda: len(release.pods("gateway")) == 2, "the old gateways have stopped")
    release.kubernetes.run("helm test streams -n streams")
    assert release.http_status(f"{release.gateway_url}/v1/stream/tls/0") == 401


def uninstall(release: Release) -> None:
    """Uninstall after an abandoned restore, whose Job Helm does not own."""
    restore = release.commands["Restore a backup"][0].replace("\\\n", "")
    (create_job,) = (line for line in restore.splitlines() if line.startswith("helm template"))
    release.kubernetes.run(create_job)
    release.run("Uninstall")
    remaining = release.kubernetes.get("pods,jobs,pvc -n streams")
    assert [item["metadata"]["name"] for item in remaining] == ["backups"]


def _run_steps(directory: Path, steps: Sequence[Callable[[Release], None]]) -> Release:
    with running_kubernetes(directory, [f"{REPOSITORY}:{__version__}", f"{REPOSITORY}:next"]) as kubernetes:
        release = Release(kubernetes)
        for step in steps:
            started_at = time.monotonic()
            step(release)
            print(f"{step.__name__}: {time.monotonic() - started_at:.0f} s", flush=True)
    print(f"{len(release.acknowledged)} streams hold each acknowledged append exactly once and in order")
    return release


@pytest.mark.nightly(part="kubernetes")
def test_documented_operations_lose_no_acknowledged_append(tmp_path: Path) -> None:
    steps = (
        prepare_namespace,
        install,
        enable_tls_and_tokens,
        write_history,
        upgrade,
        scale_up_and_down,
        replace_volume,
        back_up_and_restore,
        recover_from_quorum_loss,
        start_connector,
        abandon_split,
        add_shards,
        enable_gateway_tls,
        uninstall,
    )
    release = _run_steps(tmp_path, steps)
    # These need a registry, and a storage driver that can expand volumes.
    assert release.unused_commands <= SHARD_COMMANDS


@pytest.mark.nightly(part="kubernetes-sharding")
def test_operations_on_two_shards_lose_no_acknowledged_append_or_fork(tmp_path: Path) -> None:
    steps = (
        prepare_namespace,
        install_two_shards,
        write_history,
        upgrade,
        scale_up_and_down,
        replace_volume,
        back_up_and_restore,
        recover_one_shard,
        start_connector,
        add_shards,
        uninstall,
    )
    assert _run_steps(tmp_path, steps).unused_commands.isdisjoint(SHARD_COMMANDS)
