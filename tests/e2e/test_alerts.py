"""Tests of the Prometheus alert rules: each fires on its own condition, and none fires under healthy load."""

import json
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest
import yaml

from tests.helm.rendering import CHART

pytestmark = pytest.mark.nightly(part="monitoring")

ALERTS = CHART / "files" / "alerts.yaml"
RULES = {rule["alert"]: rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]}
PODS = ("s-0", "s-1", "s-2")
SAMPLES_PER_HOUR = 240
"""The number of 15-second samples in one hour."""
BUCKETS_MS = (1, 10, 100, 250, 1000)


def series(name: str, values: str, **labels: str) -> dict[str, str]:
    all_labels = {"namespace": "ns", "job": "s", **labels}
    selector = ",".join(f'{key}="{value}"' for key, value in all_labels.items())
    return {"series": f"durable_streams_{name}{{{selector}}}", "values": values}


def last_backup_series(at_s: float) -> dict[str, str]:
    """Return the kube-state-metrics series for the last successful backup. Test time starts at 0."""
    labels = 'namespace="ns",cronjob="s-durable-streams-backup"'
    return {"series": f"kube_cronjob_status_last_successful_time{{{labels}}}", "values": constant(at_s)}


def constant(value: float) -> str:
    return f"{value:g}+0x{SAMPLES_PER_HOUR}"


def counter(step: float) -> str:
    return f"0+{step:g}x{SAMPLES_PER_HOUR}"


def histogram(name: str, pod: str, slow: float) -> list[dict[str, str]]:
    """Return a histogram with 100 observations per sample: ``slow`` take 0.25 to 1 s, the rest 1 to 10 ms."""
    rows = []
    for bound in BUCKETS_MS:
        count = 100 if bound == 1000 else 100 - slow if bound >= 10 else 0
        rows.append(series(f"{name}_bucket", counter(count), pod=pod, le=f"{bound / 1000:g}"))
    return [*rows, series(f"{name}_bucket", counter(100), pod=pod, le="+Inf")]


def healthy_series() -> list[dict[str, str]]:
    """Return the series of three healthy nodes under load, with one restart that causes two leader changes."""
    rows: list[dict[str, str]] = []
    for pod in PODS:
        rows += [
            series("raft_has_leader", constant(1), pod=pod),
            series("erasure_age_seconds", constant(310_000), pod=pod),
            series("erasure_deadline_seconds", constant(604_800), pod=pod),
            series("bucket_lost_blocks_total", constant(0), pod=pod),
            series("bucket_lost_objects", constant(0), pod=pod),
            series("bucket_upload_age_seconds", constant(2), pod=pod),
            series("bucket_requests_total", counter(100), pod=pod, operation="get", result="ok"),
            series("bucket_requests_total", counter(1), pod=pod, operation="get", result="error"),
            series("bucket_sweep_age_seconds", f"1.8e9+0x8 50000+0x{SAMPLES_PER_HOUR - 9}", pod=pod),
            series("bucket_sweep_interval_seconds", constant(43_200), pod=pod),
            series("bucket_inherited_objects", constant(0), pod=pod),
            series("limit_rejections_total", counter(1), pod=pod, limit="write_bytes"),
            series("raft_is_voter", constant(1), pod=pod),
            series("raft_is_leader", constant(int(pod == "s-0")), pod=pod),
            series("raft_voters", constant(3), pod=pod),
            series("raft_leader_changes_total", f"0+0x100 2+0x{SAMPLES_PER_HOUR - 101}", pod=pod),
            series("ready", f"1+0x100 0+0x4 1+0x{SAMPLES_PER_HOUR - 105}", pod=pod, check="leader"),
            series("ready", constant(1), pod=pod, check="disk"),
            series("ready", f"1+0x100 0+0x1 1+0x{SAMPLES_PER_HOUR - 102}", pod=pod, check="storage"),
            series("shard_reachable", f"1+0x100 0+0x4 1+0x{SAMPLES_PER_HOUR - 105}", pod=pod, target_shard="1"),
            series("raft_state_hash_mismatches_total", constant(0), pod=pod),
            series("peer_rejected_total", constant(0), pod=pod, reason="cluster"),
            series("disk_free_bytes", constant(50e9), pod=pod),
            series("disk_reserve_bytes", constant(5e8), pod=pod),
            series("disk_writes_rejected", constant(0), pod=pod),
            series("appends_rejected", constant(0), pod=pod),
            series("read_only", constant(0), pod=pod),
            series("follower_disk_full", constant(0), pod=pod),
            series("wall_clock_untrusted", constant(0), pod=pod),
            series("storage_durable", constant(1), pod=pod),
            series("certificate_expiry_timestamp_seconds", constant(1e9), pod=pod, listener="clients"),
            series("http_requests_total", counter(10_000), pod=pod, status="204"),
            series("http_requests_total", counter(10), pod=pod, status="429"),
            series("http_requests_total", counter(5), pod=pod, status="503"),
            *histogram("wal_sync_seconds", pod, slow=0),
            *histogram("event_loop_lag_seconds", pod, slow=0),
        ]
        for peer in PODS:
            if peer != pod:
                connected = f"1+0x100 0+0x4 1+0x{SAMPLES_PER_HOUR - 105}"
                rows.append(series("peer_connected", connected, pod=pod, peer=peer, lane="raft"))
    rows += [series("raft_follower_lag_entries", constant(40), pod="s-0", peer=peer) for peer in PODS[1:]]
    rows.append(last_backup_series(-3600))
    # Busy workers, for which a subscription repeatedly waits almost ten minutes.
    rows.append(series("subscription_unclaimed_age_seconds", " ".join(["0+15x39"] * 6), pod="s-0"))
    rows += [series("subscription_unclaimed_age_seconds", constant(0), pod=pod) for pod in PODS[1:]]
    # A connector whose standby takes over and then catches up.
    rows += [
        series("postgres_active", f"1+0x100 0+0x{SAMPLES_PER_HOUR - 101}", pod="c-0", slot="app"),
        series("postgres_active", f"0+0x104 1+0x{SAMPLES_PER_HOUR - 105}", pod="c-1", slot="app"),
        series("postgres_lag_seconds", f"0+0x104 75+0x4 0+0x{SAMPLES_PER_HOUR - 110}", pod="c-1", slot="app"),
        series("postgres_retained_wal_bytes", constant(5e7), pod="c-1", slot="app"),
        series("postgres_problems", f"0+0x104 1+0x4 0+0x{SAMPLES_PER_HOUR - 110}", pod="c-1", slot="app"),
        series("postgres_skipped_rows_total", constant(0), pod="c-1", slot="app"),
    ]
    rows += [series("raft_follower_active", constant(1), pod="s-0", peer=peer) for peer in PODS[1:]]
    return rows


def faulty_series(*overrides: dict[str, str], without: tuple[str, ...] = ()) -> list[dict[str, str]]:
    """Return the healthy series with ``overrides`` applied and the series of the pods in ``without`` removed."""
    baseline = {
        row["series"]: row for row in healthy_series() if not any(f'pod="{pod}"' in row["series"] for pod in without)
    }
    return list((baseline | {row["series"]: row for row in overrides}).values())


TRIGGERS: Mapping[str, list[dict[str, str]]] = {
    "DurableStreamsNoLeader": faulty_series(*(series("raft_has_leader", constant(0), pod=pod) for pod in PODS)),
    "DurableStreamsQuorumLost": faulty_series(without=("s-1", "s-2")),
    "DurableStreamsShardUnreachable": faulty_series(
        series("shard_reachable", constant(0), pod="s-1", target_shard="1")
    ),
    "DurableStreamsNodeMissing": faulty_series(without=("s-1",)),
    "DurableStreamsNotReady": faulty_series(series("ready", constant(0), pod="s-1", check="disk")),
    "DurableStreamsFrequentLeaderChanges": faulty_series(series("raft_leader_changes_total", counter(0.2), pod="s-1")),
    "DurableStreamsFollowerLagging": faulty_series(
        series("raft_follower_lag_entries", constant(9000), pod="s-0", peer="s-1")
    ),
    "DurableStreamsReplicaDivergence": faulty_series(
        series("raft_state_hash_mismatches_total", f"0+0x60 1+0x{SAMPLES_PER_HOUR - 61}", pod="s-1")
    ),
    "DurableStreamsPeerDisconnected": faulty_series(
        series("peer_connected", constant(0), pod="s-1", peer="s-2", lane="raft")
    ),
    "DurableStreamsPeerRejected": faulty_series(series("peer_rejected_total", counter(1), pod="s-1", reason="cluster")),
    "DurableStreamsStorageStalled": faulty_series(series("ready", constant(0), pod="s-1", check="storage")),
    "DurableStreamsSlowDisk": faulty_series(*histogram("wal_sync_seconds", "s-1", slow=5)),
    "DurableStreamsDiskSpaceLow": faulty_series(series("disk_free_bytes", constant(1e9), pod="s-1")),
    "DurableStreamsAppendsRejected": faulty_series(series("appends_rejected", constant(1), pod="s-0")),
    "DurableStreamsReadOnly": faulty_series(
        series("read_only", constant(1), pod="s-0"), series("appends_rejected", constant(1), pod="s-0")
    ),
    "DurableStreamsDiskFull": faulty_series(series("follower_disk_full", constant(1), pod="s-1")),
    "DurableStreamsHighErrorRate": faulty_series(series("http_requests_total", counter(900), pod="s-1", status="503")),
    "DurableStreamsOverloaded": faulty_series(
        series("limit_rejections_total", counter(5000), pod="s-1", limit="write_bytes")
    ),
    "DurableStreamsHighEventLoopLag": faulty_series(*histogram("event_loop_lag_seconds", "s-1", slow=5)),
    "DurableStreamsClockSkew": faulty_series(series("wall_clock_untrusted", constant(1), pod="s-1")),
    "DurableStreamsCertificateExpiring": faulty_series(
        series("certificate_expiry_timestamp_seconds", constant(13 * 86400), pod="s-1", listener="clients")
    ),
    "DurableStreamsBackupMissing": faulty_series(last_backup_series(-3 * 86400)),
    "DurableStreamsErasureOverdue": faulty_series(series("erasure_age_seconds", constant(550_000), pod="s-1")),
    "DurableStreamsBucketBlocksLost": faulty_series(series("bucket_lost_objects", constant(1), pod="s-1")),
    "DurableStreamsBucketUploadsStalled": faulty_series(series("bucket_upload_age_seconds", counter(15), pod="s-0")),
    "DurableStreamsBucketRequestsFailing": faulty_series(
        series("bucket_requests_total", counter(20), pod="s-1", operation="get", result="error")
    ),
    "DurableStreamsBucketSweepOverdue": faulty_series(series("bucket_sweep_age_seconds", constant(140_000), pod="s-0")),
    # A new prefix resets the time of the last sweep, which must not fire the previous alert.
    "DurableStreamsBucketPrefixInherited": faulty_series(
        series("bucket_inherited_objects", constant(40), pod="s-0"),
        series("bucket_sweep_age_seconds", constant(1.8e9), pod="s-0"),
    ),
    "DurableStreamsInMemoryMode": faulty_series(series("storage_durable", constant(0), pod="s-1")),
    "DurableStreamsSubscriptionFailing": faulty_series(
        series("subscriptions", constant(1), pod="s-1", state="failing")
    ),
    "DurableStreamsSubscriptionSuspended": faulty_series(
        series("subscriptions", constant(1), pod="s-1", state="suspended")
    ),
    "DurableStreamsSubscriptionUnclaimed": faulty_series(
        series("subscription_unclaimed_age_seconds", counter(15), pod="s-0")
    ),
    "DurableStreamsMessagesDeadLettered": faulty_series(
        series("subscription_dead_letters_total", counter(1), pod="s-1")
    ),
    "DurableStreamsPostgresSyncDown": faulty_series(
        series("postgres_active", constant(0), pod="c-1", slot="app"), without=("c-0",)
    ),
    "DurableStreamsPostgresSyncLagging": faulty_series(
        series("postgres_lag_seconds", constant(90), pod="c-1", slot="app")
    ),
    "DurableStreamsPostgresSyncSuspended": faulty_series(
        series("postgres_problems", constant(1), pod="c-1", slot="app")
    ),
    "DurableStreamsPostgresRowsSkipped": faulty_series(
        series("postgres_skipped_rows_total", f"0+0x60 1+0x{SAMPLES_PER_HOUR - 61}", pod="c-1", slot="app")
    ),
}


def check_alerts(directory: Path, rows: list[dict[str, str]], alerts: Mapping[str, bool], at: str) -> str:
    """Check whether each alert fires at time ``at`` as expected. Return promtool's errors, or "" on success."""
    expressions = []
    for name, fires in alerts.items():
        firing = f'ALERTS{{alertname="{name}",alertstate="firing"}}'
        expected = [{"labels": "{}", "value": 1}] if fires else []
        expressions.append({"expr": f"group({firing})" if fires else firing, "eval_time": at, "exp_samples": expected})
    return check_expressions(directory, rows, expressions)


def check_expressions(directory: Path, rows: list[dict[str, str]], expressions: Sequence[object]) -> str:
    """Run promtool's ``promql_expr_test`` cases. Return its errors, or "" on success."""
    test = {"interval": "15s", "input_series": rows, "promql_expr_test": expressions}
    document = {"rule_files": [str(ALERTS)], "evaluation_interval": "15s", "tests": [test]}
    path = directory / "test.yaml"
    path.write_text(json.dumps(document))  # JSON is YAML, and much faster to write.
    result = subprocess.run(["promtool", "test", "rules", str(path)], capture_output=True, text=True, check=False)
    return "" if result.returncode == 0 else result.stdout + result.stderr


def test_rules_are_well_formed() -> None:
    result = subprocess.run(["promtool", "check", "rules", str(ALERTS)], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert set(TRIGGERS) == set(RULES), "every rule needs a test case"
    for rule in RULES.values():
        assert set(rule["annotations"]) == {"summary", "description"}
        assert rule["labels"]["severity"] in ("warning", "critical")


@pytest.mark.parametrize("at", ["10m", "26m", "27m", "59m"])
def test_no_alert_fires_on_healthy_cluster(tmp_path: Path, at: str) -> None:
    assert check_alerts(tmp_path, healthy_series(), dict.fromkeys(RULES, False), at) == ""


def test_backup_missing_fires_if_no_backup_ever_succeeded(tmp_path: Path) -> None:
    created = last_backup_series(-3 * 86400)
    created["series"] = created["series"].replace("status_last_successful_time", "created")
    rows = [row for row in healthy_series() if "kube_cronjob" not in row["series"]]
    assert check_alerts(tmp_path, [*rows, created], {"DurableStreamsBackupMissing": True}, "30m") == ""
    assert check_alerts(tmp_path, [*healthy_series(), created], {"DurableStreamsBackupMissing": False}, "30m") == ""


def test_postgres_sync_down_fires_after_all_connectors_disappear(tmp_path: Path) -> None:
    rows = [series("postgres_active", "1+0x40", pod="c-0", slot="app")]
    assert check_alerts(tmp_path, rows, {"DurableStreamsPostgresSyncDown": True}, "30m") == ""


def test_postgres_sync_lagging_fires_on_retained_wal(tmp_path: Path) -> None:
    rows = faulty_series(series("postgres_retained_wal_bytes", constant(2e9), pod="c-1", slot="app"))
    assert check_alerts(tmp_path, rows, {"DurableStreamsPostgresSyncLagging": True}, "30m") == ""


@pytest.mark.parametrize(
    ("values", "at", "fires"),
    [("3+0x600", "30m", True), ("3+0x600", "70m", False), ("3+0x400 4+0x200", "110m", True)],
    ids=["before-first-scrape", "an-hour-later", "another-row"],
)
def test_postgres_rows_skipped_fires_for_an_hour(tmp_path: Path, values: str, at: str, fires: bool) -> None:
    rows = [series("postgres_skipped_rows_total", values, pod="c-0", slot="app")]
    assert check_alerts(tmp_path, rows, {"DurableStreamsPostgresRowsSkipped": fires}, at) == ""


def test_quorum_lost_fires_for_an_hour_after_all_nodes_disappear(tmp_path: Path) -> None:
    """The nodes' series disappear with the nodes, so the rule cannot rely on their current values."""
    truncated = [
        {**row, "values": row["values"].replace(f"x{SAMPLES_PER_HOUR}", "x40")}
        for row in healthy_series()
        if "0x40" not in row["values"]
    ]
    vanishing = [row for row in truncated if row["values"].endswith("x40")]
    assert any("raft_voters" in row["series"] for row in vanishing)
    for at, fires in (("9m", False), ("20m", True), ("59m", True)):
        assert check_alerts(tmp_path, vanishing, {"DurableStreamsQuorumLost": fires}, at) == ""


@pytest.mark.parametrize("alert", RULES)
def test_condition_fires_only_its_alert(tmp_path: Path, alert: str) -> None:
    """Another alert may fire only if it describes the same condition."""
    related = {
        "DurableStreamsQuorumLost": {"DurableStreamsNodeMissing"},
    }.get(alert, set())
    quiet = dict.fromkeys(set(RULES) - related - {alert}, False)
    assert check_alerts(tmp_path, TRIGGERS[alert], {alert: True, **quiet}, "30m") == ""


def on_shard(shard: int, rows: list[dict[str, str]]) -> list[dict[str, str]]:
    """Return the series of the nodes in ``rows`` as those of one shard."""
    return [
        {**row, "series": row["series"].replace('pod="s-', f'shard="{shard}",pod="s{shard}-')}
        for row in rows
        if 'pod="s-' in row["series"]
    ]


def check_firing(directory: Path, rows: list[dict[str, str]], *expected: tuple[str, int]) -> str:
    """Check that exactly the given alerts fire, each for the given shard."""
    samples = [{"labels": f'{{alertname="{name}",shard="{shard}"}}', "value": 1} for name, shard in expected]
    firing = 'group by (alertname, shard) (ALERTS{alertstate="firing"})'
    return check_expressions(directory, rows, [{"expr": firing, "eval_time": "30m", "exp_samples": samples}])


@pytest.mark.parametrize(
    "condition",
    [
        "NoLeader",
        "QuorumLost",
        "NodeMissing",
        "FrequentLeaderChanges",
        "FollowerLagging",
        "ReplicaDivergence",
        "SubscriptionUnclaimed",
    ],
)
def test_healthy_shard_neither_hides_nor_shares_an_alert(tmp_path: Path, condition: str) -> None:
    alert = f"DurableStreams{condition}"
    rows = on_shard(0, healthy_series()) + on_shard(1, TRIGGERS[alert])
    related = [("DurableStreamsNodeMissing", 1)] if condition == "QuorumLost" else []
    assert check_firing(tmp_path, rows, (alert, 1), *related) == ""


def test_missing_node_of_one_shard_does_not_hide_disconnected_peer_of_another(tmp_path: Path) -> None:
    missing = "DurableStreamsNodeMissing"
    disconnected = "DurableStreamsPeerDisconnected"
    rows = on_shard(0, TRIGGERS[missing]) + on_shard(1, TRIGGERS[disconnected])
    assert check_firing(tmp_path, rows, (missing, 0), (disconnected, 1)) == ""


def test_quorum_lost_fires_after_all_nodes_of_one_shard_disappear(tmp_path: Path) -> None:
    vanishing = [series("raft_voters", "3+0x40", pod="s-0"), series("raft_is_voter", "1+0x40", pod="s-0")]
    rows = on_shard(0, healthy_series()) + on_shard(1, vanishing)
    assert check_firing(tmp_path, rows, ("DurableStreamsQuorumLost", 1)) == ""
