"""Tests of the Prometheus alert rules: each fires on its own condition, and none fires under healthy load."""

import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest
import yaml

from tests.helm.rendering import CHART

pytestmark = pytest.mark.nightly(part="monitoring")

ALERTS = CHART / "files" / "alerts.yaml"
RULES = {rule["alert"]: rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]}
PODS = ("s-0", "s-1", "s-2")
HOUR = 240
"""The number of 15-second samples in one hour."""
BUCKETS_MS = (1, 10, 100, 250, 1000)


def series(name: str, values: str, **labels: str) -> dict[str, str]:
    given = {"namespace": "ns", "job": "s", **labels}
    shown = ",".join(f'{key}="{value}"' for key, value in given.items())
    return {"series": f"durable_streams_{name}{{{shown}}}", "values": values}


def backed_up(at_s: float) -> dict[str, str]:
    """Return the kube-state-metrics series for the last successful backup. Test time starts at 0."""
    labels = 'namespace="ns",cronjob="s-durable-streams-backup"'
    return {"series": f"kube_cronjob_status_last_successful_time{{{labels}}}", "values": steady(at_s)}


def steady(value: float) -> str:
    return f"{value:g}+0x{HOUR}"


def growing(step: float) -> str:
    return f"0+{step:g}x{HOUR}"


def histogram(name: str, pod: str, slow: float) -> list[dict[str, str]]:
    """Return a histogram with 100 observations per sample: ``slow`` take 0.25 to 1 s, the rest 1 to 10 ms."""
    rows = []
    for bound in BUCKETS_MS:
        count = 100 if bound == 1000 else 100 - slow if bound >= 10 else 0
        rows.append(series(f"{name}_bucket", growing(count), pod=pod, le=f"{bound / 1000:g}"))
    return [*rows, series(f"{name}_bucket", growing(100), pod=pod, le="+Inf")]


def normal() -> list[dict[str, str]]:
    """Return the series of three healthy nodes under load, with one restart that causes two leader changes."""
    rows: list[dict[str, str]] = []
    for pod in PODS:
        rows += [
            series("raft_has_leader", steady(1), pod=pod),
            series("raft_is_voter", steady(1), pod=pod),
            series("raft_is_leader", steady(int(pod == "s-0")), pod=pod),
            series("raft_voters", steady(3), pod=pod),
            series("raft_leader_changes_total", f"0+0x100 2+0x{HOUR - 101}", pod=pod),
            series("ready", f"1+0x100 0+0x4 1+0x{HOUR - 105}", pod=pod, check="leader"),
            series("ready", steady(1), pod=pod, check="disk"),
            series("raft_state_hash_mismatches_total", steady(0), pod=pod),
            series("peer_rejected_total", steady(0), pod=pod, reason="cluster"),
            series("disk_free_bytes", steady(50e9), pod=pod),
            series("disk_reserve_bytes", steady(5e8), pod=pod),
            series("disk_writes_rejected", steady(0), pod=pod),
            series("follower_disk_full", steady(0), pod=pod),
            series("wall_clock_untrusted", steady(0), pod=pod),
            series("storage_durable", steady(1), pod=pod),
            series("certificate_expiry_timestamp_seconds", steady(1e9), pod=pod, listener="clients"),
            series("http_requests_total", growing(10_000), pod=pod, status="204"),
            series("http_requests_total", growing(10), pod=pod, status="429"),
            series("http_requests_total", growing(5), pod=pod, status="503"),
            *histogram("wal_sync_seconds", pod, slow=0),
            *histogram("event_loop_lag_seconds", pod, slow=0),
        ]
        for peer in PODS:
            if peer != pod:
                connected = f"1+0x100 0+0x4 1+0x{HOUR - 105}"
                rows.append(series("peer_connected", connected, pod=pod, peer=peer, stream="raft"))
    rows += [series("raft_follower_lag_entries", steady(40), pod="s-0", peer=peer) for peer in PODS[1:]]
    rows.append(backed_up(-3600))
    rows += [series("raft_follower_active", steady(1), pod="s-0", peer=peer) for peer in PODS[1:]]
    return rows


def changed(*wrong: dict[str, str], without: tuple[str, ...] = ()) -> list[dict[str, str]]:
    """Return the healthy series with ``overrides`` applied and the series of the pods in ``without`` removed."""
    kept = {row["series"]: row for row in normal() if not any(f'pod="{pod}"' in row["series"] for pod in without)}
    return list((kept | {row["series"]: row for row in wrong}).values())


CAUSES: Mapping[str, list[dict[str, str]]] = {
    "DurableStreamsNoLeader": changed(*(series("raft_has_leader", steady(0), pod=pod) for pod in PODS)),
    "DurableStreamsQuorumLost": changed(without=("s-1", "s-2")),
    "DurableStreamsNodeMissing": changed(without=("s-1",)),
    "DurableStreamsNotReady": changed(series("ready", steady(0), pod="s-1", check="disk")),
    "DurableStreamsFrequentLeaderChanges": changed(series("raft_leader_changes_total", growing(0.2), pod="s-1")),
    "DurableStreamsFollowerLagging": changed(series("raft_follower_lag_entries", steady(9000), pod="s-0", peer="s-1")),
    "DurableStreamsReplicaDivergence": changed(
        series("raft_state_hash_mismatches_total", f"0+0x60 1+0x{HOUR - 61}", pod="s-1")
    ),
    "DurableStreamsPeerDisconnected": changed(
        series("peer_connected", steady(0), pod="s-1", peer="s-2", stream="raft")
    ),
    "DurableStreamsPeerRejected": changed(series("peer_rejected_total", growing(1), pod="s-1", reason="cluster")),
    "DurableStreamsSlowDisk": changed(*histogram("wal_sync_seconds", "s-1", slow=5)),
    "DurableStreamsDiskSpaceLow": changed(series("disk_free_bytes", steady(1e9), pod="s-1")),
    "DurableStreamsAppendsRejected": changed(series("disk_writes_rejected", steady(1), pod="s-0")),
    "DurableStreamsDiskFull": changed(series("follower_disk_full", steady(1), pod="s-1")),
    "DurableStreamsHighErrorRate": changed(series("http_requests_total", growing(900), pod="s-1", status="503")),
    "DurableStreamsOverloaded": changed(series("http_requests_total", growing(5000), pod="s-1", status="429")),
    "DurableStreamsHighEventLoopLag": changed(*histogram("event_loop_lag_seconds", "s-1", slow=5)),
    "DurableStreamsClockSkew": changed(series("wall_clock_untrusted", steady(1), pod="s-1")),
    "DurableStreamsCertificateExpiring": changed(
        series("certificate_expiry_timestamp_seconds", steady(13 * 86400), pod="s-1", listener="clients")
    ),
    "DurableStreamsBackupMissing": changed(backed_up(-3 * 86400)),
    "DurableStreamsInMemoryMode": changed(series("storage_durable", steady(0), pod="s-1")),
}


def promtool(folder: Path, rows: list[dict[str, str]], alerts: Mapping[str, bool], at: str) -> str:
    """Check whether each alert fires at time ``at`` as expected. Return promtool's errors, or "" on success."""
    expressions = []
    for name, fires in alerts.items():
        firing = f'ALERTS{{alertname="{name}",alertstate="firing"}}'
        expected = [{"labels": "{}", "value": 1}] if fires else []
        expressions.append({"expr": f"group({firing})" if fires else firing, "eval_time": at, "exp_samples": expected})
    test = {"interval": "15s", "input_series": rows, "promql_expr_test": expressions}
    document = {"rule_files": [str(ALERTS)], "evaluation_interval": "15s", "tests": [test]}
    path = folder / "test.yaml"
    path.write_text(yaml.safe_dump(document, width=1000))
    done = subprocess.run(["promtool", "test", "rules", str(path)], capture_output=True, text=True, check=False)
    return "" if done.returncode == 0 else done.stdout + done.stderr


def test_rules_are_well_formed() -> None:
    done = subprocess.run(["promtool", "check", "rules", str(ALERTS)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert set(CAUSES) == set(RULES), "every rule needs a test case"
    for rule in RULES.values():
        assert set(rule["annotations"]) == {"summary", "description"}
        assert rule["labels"]["severity"] in ("warning", "critical")


@pytest.mark.parametrize("at", ["10m", "26m", "27m", "59m"])
def test_none_fires_in_an_hour_of_load_and_a_restart(tmp_path: Path, at: str) -> None:
    assert promtool(tmp_path, normal(), dict.fromkeys(RULES, False), at) == ""


@pytest.mark.parametrize("alert", RULES)
def test_each_fires_of_what_it_is_for(tmp_path: Path, alert: str) -> None:
    assert promtool(tmp_path, CAUSES[alert], {alert: True}, "30m") == ""


def test_a_backup_that_never_succeeded_is_missing(tmp_path: Path) -> None:
    made = backed_up(-3 * 86400)
    made["series"] = made["series"].replace("status_last_successful_time", "created")
    rows = [row for row in normal() if "kube_cronjob" not in row["series"]]
    assert promtool(tmp_path, [*rows, made], {"DurableStreamsBackupMissing": True}, "30m") == ""
    assert promtool(tmp_path, [*normal(), made], {"DurableStreamsBackupMissing": False}, "30m") == ""


def test_that_all_are_gone_is_told_for_an_hour(tmp_path: Path) -> None:
    """The nodes' series disappear with the nodes, so the rule cannot rely on their current values."""
    ended = [
        {**row, "values": row["values"].replace(f"x{HOUR}", "x40")} for row in normal() if "0x40" not in row["values"]
    ]
    gone = [row for row in ended if row["values"].endswith("x40")]
    assert any("raft_voters" in row["series"] for row in gone)
    for at, fires in (("9m", False), ("20m", True), ("59m", True)):
        assert promtool(tmp_path, gone, {"DurableStreamsQuorumLost": fires}, at) == ""


@pytest.mark.parametrize("alert", RULES)
def test_each_is_told_by_what_it_is_for_alone(tmp_path: Path, alert: str) -> None:
    """No other alert fires, except one that describes the same condition."""
    same = {
        "DurableStreamsQuorumLost": {"DurableStreamsNodeMissing"},
        "DurableStreamsAppendsRejected": {"DurableStreamsDiskFull"},
    }.get(alert, set())
    quiet = dict.fromkeys(set(RULES) - same - {alert}, False)
    assert promtool(tmp_path, CAUSES[alert], quiet, "30m") == ""
