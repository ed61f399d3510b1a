"""Tests for the order of holds, checkpoints and releases in a backup of several shards."""

import asyncio

import pytest

from durable_streams_client.admin.backup import coordinator
from durable_streams_client.admin.backup.coordinator import CheckpointCoordinator
from durable_streams_client.errors import AdminError


class ScriptedShards:
    """Two shards that record every operation. ``failures`` lists the operations that fail, once per occurrence."""

    def __init__(self, *failures: str) -> None:
        self.failures = list(failures)
        self.calls: list[str] = []
        self.holds: set[tuple[int, str]] = set()
        self.discarded: list[str] = []

    def _fails(self, failure: str) -> bool:
        if is_planned := failure in self.failures:
            self.failures.remove(failure)
        return is_planned

    async def _call(self, operation: str, shard: int) -> None:
        for _ in range(3 * shard):  # Shard 1 is slower, so a phase that does not wait for it is noticed.
            await asyncio.sleep(0)
        self.calls.append(operation)
        if self._fails(f"{operation} {shard}"):
            raise AdminError("no leader")

    async def hold(self, shard: int, hold_id: str) -> int:
        self.holds.add((shard, hold_id))  # Even a call that fails may take effect.
        await self._call("hold", shard)
        return 100 + shard

    async def checkpoint(self, shard: int) -> str:
        await self._call("checkpoint", shard)
        return f"{shard} under {dict(self.holds)[shard]}"

    async def release(self, shard: int, hold_id: str, since_ms: int | None) -> bool:
        self.holds.remove((shard, hold_id))
        await self._call("release", shard)
        return since_ms == 100 + shard and not self._fails(f"lapse {shard}")

    async def discard(self, checkpoint: str) -> None:
        self.discarded.append(checkpoint)

    def back_up(self) -> list[str]:
        return asyncio.run(CheckpointCoordinator(self, 2, "b").take_checkpoints())


@pytest.fixture(autouse=True)
def _no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coordinator, "RETRY_INTERVAL_S", 0)


def test_takes_checkpoints_only_while_all_shards_are_held() -> None:
    shards = ScriptedShards()
    assert shards.back_up() == ["0 under b-0", "1 under b-0"]
    assert shards.calls == ["hold", "hold", "checkpoint", "checkpoint", "release", "release"]
    assert not shards.discarded


@pytest.mark.parametrize("failure", ["lapse 1", "release 1", "checkpoint 1"])
def test_discards_checkpoints_and_starts_again_with_new_hold(failure: str) -> None:
    shards = ScriptedShards(failure)
    assert shards.back_up() == ["0 under b-1", "1 under b-1"]
    assert shards.discarded == ["0 under b-0", "1 under b-0"][: 1 if failure == "checkpoint 1" else 2]
    assert not shards.holds


def test_names_unavailable_shard_and_releases_all_holds() -> None:
    shards = ScriptedShards("hold 1")
    with pytest.raises(AdminError, match="needs every shard: shard 1: no leader"):
        shards.back_up()
    assert shards.calls == ["hold", "hold", "release", "release"]


def test_gives_up_if_every_hold_lapses() -> None:
    with pytest.raises(AdminError, match="in 3 attempts: the hold of shard 0 expired"):
        ScriptedShards(*["lapse 0"] * 3).back_up()
