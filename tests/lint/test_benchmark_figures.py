"""Tests that the published figures and the chart agree with the committed results, and of how they are derived."""

import pytest

from benchmarks.publish import CHART, PASSAGES, hash_results, plan_deployment, render_page, update_passage
from benchmarks.suite.capacity import find_capacity
from tests.support.server_process import ROOT

FIX = "run `python -m benchmarks.publish`"


@pytest.mark.parametrize("page", PASSAGES)
def test_page_agrees_with_committed_results(page: str) -> None:
    assert (ROOT / page).read_text() == render_page(page), FIX


def test_chart_was_drawn_from_committed_results() -> None:
    assert hash_results() in CHART.read_text(), FIX


@pytest.mark.parametrize(
    ("p99s_ms", "expected"),
    [
        pytest.param([[60, 900, 70], [149], [150]], "200", id="median-decides"),
        pytest.param([[60], [168], [140]], "100", id="smaller-load-misses-limit"),
        pytest.param([[60], [], [70]], "100", id="smaller-load-fails"),
        pytest.param([[60], [70], [80]], "300+", id="limit-not-reached"),
        pytest.param([[151], [70], [80]], "None", id="nothing-sustained"),
    ],
)
def test_capacity_requires_every_smaller_load_to_be_sustained(p99s_ms: list[list[float]], expected: str) -> None:
    rounds = {}
    for chats, values in zip((100, 200, 300), p99s_ms, strict=True):
        trials = [{"chats": chats, "p99_ms": value} for value in values]
        rounds[f"curve, {chats}"] = {"helper": trials} if trials else {}
    assert str(find_capacity(rounds, "helper")) == expected


@pytest.mark.parametrize(
    ("chats", "expected"),
    [
        pytest.param(250, {"shards": 1, "node_cores": 1, "gateways": 1, "backends": 4, "cores": 8}, id="one-shard"),
        pytest.param(1000, {"shards": 7, "node_cores": 6, "gateways": 4, "backends": 13, "cores": 35}, id="sharded"),
    ],
)
def test_plan_uses_half_of_each_core_and_survives_a_machine_failure(chats: int, expected: dict[str, int]) -> None:
    costs_us = {"leader": 100.0, "follower": 50.0, "gateway": 50.0, "backend": 300.0}
    assert plan_deployment(chats, costs_us) == expected


def test_update_replaces_figures_and_keeps_line_breaks() -> None:
    figures = {"one": "1,000+", "three": "7"}
    updated = update_passage("It has 20\nchats, or 300+. End.", "has {one} chats, or {three}", figures)
    assert updated == "It has 1,000+\nchats, or 7. End."


def test_update_rejects_reworded_passage() -> None:
    with pytest.raises(ValueError, match="found 0 passages"):
        update_passage("It serves 20 chats.", "has {one} chats", {"one": "1"})
