"""Tests that the published figures and the chart agree with the committed results, and of how they are derived."""

import pytest

from benchmarks.publish import CHART, PASSAGES, hash_results, render_page, sizing_figures, update_passage
from benchmarks.suite.capacity import find_capacity
from benchmarks.suite.token_rows import SIZING_LOADS, name_sizing_row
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


def test_sizing_publishes_medians_and_failures() -> None:
    trials = [{"p99_ms": p99_ms, "appends_per_chat_s": 2.54} for p99_ms in (1200, 80, 90)]
    rounds = {name_sizing_row(*load): {"python": trials} for load in SIZING_LOADS}
    figures = sizing_figures({"rounds": rounds})
    assert figures["python/500/20/p99_ms"] == "90"
    assert figures["python/500/20/p99_range"] == "80\N{EN DASH}1,200"
    assert figures["python/500/20/appends_per_chat_s"] == "2.5"
    assert figures["typescript/500/20/p99_ms"] == "failed"


def test_update_replaces_figures_and_keeps_line_breaks() -> None:
    figures = {"one": "1,000+", "three": "7"}
    updated = update_passage("It has 20\nchats, or 300+. End.", "has {one} chats, or {three}", figures)
    assert updated == "It has 1,000+\nchats, or 7. End."


def test_update_rejects_reworded_passage() -> None:
    with pytest.raises(ValueError, match="found 0 passages"):
        update_passage("It serves 20 chats.", "has {one} chats", {"one": "1"})
