"""The pause between the snapshots that repair incomplete changes."""

from types import SimpleNamespace

import pytest

from durable_streams_client.postgres.identity import RepairPause

PARTIAL = SimpleNamespace(has_full_identity=False)
FULL = SimpleNamespace(has_full_identity=True)


@pytest.mark.parametrize(("duration_s", "pause_s"), [(0, 10), (1, 10), (60, 540)])
def test_pause_grows_with_duration_of_snapshot(duration_s, pause_s):
    pause = RepairPause.after_snapshot(PARTIAL, generation=1, start_s=100 - duration_s, end_s=100)
    assert pause.applies(PARTIAL, generation=1, now_s=99 + pause_s)
    assert not pause.applies(PARTIAL, generation=1, now_s=100 + pause_s)


def test_invalidation_and_corrected_identity_end_pause():
    pause = RepairPause.after_snapshot(PARTIAL, generation=1, start_s=0, end_s=60)
    assert not pause.applies(PARTIAL, generation=2, now_s=60)
    assert not pause.applies(FULL, generation=1, now_s=60)
