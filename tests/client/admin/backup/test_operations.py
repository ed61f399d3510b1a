"""Tests for creating, verifying and pruning backups."""

import asyncio
import contextlib
import hashlib
import io
from collections.abc import AsyncIterator, Callable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import IO

import pytest

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.repository import Folder
from durable_streams_client.cli import main as cli
from durable_streams_client.errors import AdminError, PlaceError
from durable_streams_proto.v1.admin_pb2 import CheckpointFile, CheckpointManifest

NOW = datetime(2026, 12, 20, tzinfo=UTC)
PIECE = 3


class Node:
    """A checkpoint of the given files. ``_`` in a name stands for ``.``, and ``.sst`` files are immutable."""

    def __init__(self, incarnation: int = 1, index: int = 1, **files: bytes) -> None:
        self.contents = [*files.values()]
        self.asked: list[str] = []
        self.breaks_after = 1 << 30
        listed = [
            CheckpointFile(path=name.replace("_", "."), size=len(text), content_id="m" if name.endswith("sst") else "")
            for name, text in files.items()
        ]
        self.made = CheckpointManifest(cluster="c", node="n1", instance_id=incarnation, index=index, files=listed)

    async def pieces(self, wanted: Sequence[int]) -> AsyncIterator[bytes]:
        self.asked = [self.made.files[number].path for number in wanted]
        for number in wanted:
            for start in range(0, len(self.contents[number]), PIECE):
                self.breaks_after -= 1
                if self.breaks_after < 0:
                    raise AdminError("the node aborted the backup")
                yield self.contents[number][start : start + PIECE]


def take(node: Node, place: Folder, later: int = 0, moved: operations.Moved = lambda *_: None) -> Manifest:
    async def go() -> Manifest:
        began = NOW + timedelta(seconds=later)
        async with operations.running(place, began):
            return await operations.take(node, place, began, moved)

    return asyncio.run(go())


def content(place: Folder, backup: Manifest) -> dict[str, bytes]:
    found = {}
    for each in backup.files:
        with place.open(f"files/{each.sha256}") as file:
            found[each.path] = file.read()
    return found


def test_what_is_there_is_not_asked_for_again(tmp_path: Path) -> None:
    place, moved = Folder(tmp_path), list[tuple[int, int]]()
    first = Node(a_sst=b"unchanging", CURRENT=b"one", empty=b"")
    one = take(first, place, moved=lambda count, total: moved.append((count, total)))
    assert first.asked == ["a.sst", "CURRENT", "empty"]
    assert (sum(count for count, _ in moved), moved[0][1]) == (13, 13)
    second = Node(index=2, a_sst=b"unchanging", b_sst=b"new", CURRENT=b"two", empty=b"")
    two = take(second, place, later=1)
    assert second.asked == ["b.sst", "CURRENT", "empty"]
    assert operations.listed(place).backups == [one, two]
    assert content(place, one) == {"a.sst": b"unchanging", "CURRENT": b"one", "empty": b""}
    assert content(place, two) == {"a.sst": b"unchanging", "b.sst": b"new", "CURRENT": b"two", "empty": b""}
    assert place.names("running") == []


def test_another_directory_has_other_files_of_the_same_name(tmp_path: Path) -> None:
    place = Folder(tmp_path)
    take(Node(a_sst=b"unchanging"), place)
    other = Node(incarnation=2, a_sst=b"0123456789")
    assert content(place, take(other, place, later=1)) == {"a.sst": b"0123456789"}


def test_one_that_broke_off_is_no_backup_and_what_it_stored_is_not_stored_twice(tmp_path: Path) -> None:
    place, node = Folder(tmp_path), Node(a_sst=b"first", b_sst=b"second")
    node.breaks_after = 3
    with pytest.raises(AdminError):
        take(node, place)
    assert operations.listed(place).backups == []
    assert len(place.names("files")) == 1
    assert place.names("running") == []
    node.breaks_after = 100
    assert content(place, take(node, place, later=1)) == {"a.sst": b"first", "b.sst": b"second"}


def test_a_damaged_or_missing_file_is_found_and_stored_anew_once_it_is_gone(tmp_path: Path) -> None:
    place, node = Folder(tmp_path), Node(a_sst=b"first", b_sst=b"second")
    backup = take(node, place)
    assert operations.check([backup], place, lambda *_: None) == []
    first, second = (f"files/{each.sha256}" for each in backup.files)
    place.put(first, io.BytesIO(b"f1rst"))
    place.delete(second)
    wrong = operations.check([backup], place, lambda *_: None)
    assert wrong == [
        f"a.sst of {backup.id} is corrupt: checksum mismatch in {first}",
        f"b.sst of {backup.id} is missing",
    ]
    place.delete(first)
    take(node, place, later=1)
    assert operations.check(operations.listed(place).backups, place, lambda *_: None) == []


def test_old_ones_go_with_what_only_they_have(tmp_path: Path) -> None:
    place = Folder(tmp_path)
    backups = [take(Node(index=n, a_sst=b"same", CURRENT=b"%d" % n), place, later=n) for n in range(1, 5)]
    gone = operations.tidy(place, 2, NOW, "c")
    assert gone == [each.id for each in backups[:2]]
    assert operations.listed(place).backups == backups[2:]
    needed = {hashlib.sha256(text).hexdigest() for text in (b"same", b"3", b"4")}
    assert set(place.names("files")) == needed


def test_nothing_is_tidied_away_under_one_that_is_being_made(tmp_path: Path) -> None:
    place = Folder(tmp_path)
    for n in (1, 2):
        take(Node(index=n, CURRENT=b"%d" % n), place, later=n)
    place.put("running/20261220T000000Z-backups-1", io.BytesIO(b""))
    assert len(operations.tidy(place, 1, NOW + timedelta(hours=1), "c")) == 1
    assert len(place.names("files")) == 2
    operations.tidy(place, 1, NOW + timedelta(days=2), "c")
    assert len(place.names("files")) == 1


def test_one_that_is_not_there_or_damaged_is_told(tmp_path: Path) -> None:
    place = Folder(tmp_path)
    with pytest.raises(PlaceError, match="backup x not found"):
        operations.read(place, "x")
    place.put("backups/x.json", io.BytesIO(b"{}"))
    with pytest.raises(PlaceError, match="the manifest of backup x is corrupt"):
        operations.read(place, "x")


def test_a_damaged_one_stops_no_other_and_costs_no_file(tmp_path: Path) -> None:
    place = Folder(tmp_path)
    take(Node(index=1, CURRENT=b"1"), place)
    place.put("backups/x.json", io.BytesIO(b"{}"))
    newest = take(Node(index=2, CURRENT=b"2"), place, later=1)
    assert len(operations.tidy(place, 1, NOW, "c")) == 1
    backups, damaged = operations.listed(place)
    assert backups == [newest]
    assert "backups/x.json is corrupt" in damaged[0]
    assert len(place.names("files")) == 2


def test_two_clusters_may_make_one_in_the_same_second(tmp_path: Path) -> None:
    """Regression test: idle clusters also have the same index, so one backup overwrote the other."""
    place, nodes = Folder(tmp_path), [Node(1, CURRENT=b"one"), Node(2, CURRENT=b"two")]
    for node, cluster in zip(nodes, ("c-0123456789abcdef", "c-fedcba9876543210"), strict=True):
        node.made.cluster = cluster
        take(node, place)
    assert len({each.id for each in operations.listed(place).backups}) == 2


def test_another_cluster_keeps_its_own(tmp_path: Path) -> None:
    place, other = Folder(tmp_path), Node(index=1, CURRENT=b"1")
    other.made.cluster = "other"
    kept = [take(other, place), take(Node(index=2, CURRENT=b"2"), place, later=1)]
    assert operations.tidy(place, 1, NOW, "c") == []
    assert operations.listed(place).backups == kept


class Meeting(Folder):
    """A repository that runs a callback just before its n-th list or delete call, to simulate a race."""

    def __init__(self, path: Path, at: int, meet: Callable[[], object]) -> None:
        super().__init__(path)
        self.left, self.meet = at, meet

    def names(self, folder: str) -> list[str]:
        self.left -= 1
        if self.left == 0:
            self.meet()
        return super().names(folder)

    def delete(self, name: str) -> None:
        self.left -= 1
        if self.left == 0:
            self.meet()
        super().delete(name)


@pytest.mark.parametrize("race_at", range(1, 8))
def test_who_tidies_takes_no_file_of_a_backup_made_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, race_at: int
) -> None:
    place = Folder(tmp_path)
    for n in (1, 2, 3):
        take(Node(index=n, a_sst=b"%d" % n), place, later=n)
    waited = []

    async def wait(_: float) -> None:
        waited.append(1)
        raise InterruptedError

    monkeypatch.setattr(operations, "_sleep", wait)

    def meet() -> None:
        with contextlib.suppress(InterruptedError):
            take(Node(index=4, a_sst=b"1"), place, later=4)

    operations.tidy(Meeting(tmp_path, race_at, meet), 1, datetime.now(UTC), "c")
    backups = operations.listed(place).backups
    assert backups[-1].index == (3 if waited else 4)
    assert operations.check(backups, place, lambda *_: None) == []


def test_no_more_than_so_much_a_second(monkeypatch: pytest.MonkeyPatch) -> None:
    async def play() -> list[float]:
        loop = asyncio.get_running_loop()
        now, slept = [100.0], list[float]()
        monkeypatch.setattr(loop, "time", lambda: now[0])

        async def sleep(seconds: float) -> None:
            slept.append(round(seconds, 3))
            now[0] += max(0.0, seconds)

        monkeypatch.setattr(operations, "_sleep", sleep)
        async for _ in operations._paced(Node(a=b"123456789").pieces([0]), 3, lambda _: None):
            now[0] += 10 * (len(slept) == 1)  # Storing the first chunk is slow, which must not allow a burst.
        return slept

    assert asyncio.run(play()) == [1.0, 1.0, 1.0]


def test_who_verifies_keeps_the_pace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    take(Node(a=b"1234567890"), Folder(tmp_path))
    slept = list[float]()

    async def sleep(seconds: float) -> None:
        slept.append(seconds)

    monkeypatch.setattr(operations, "_sleep", sleep)
    assert cli.main(["admin", "backup", "verify", str(tmp_path), "--rate", "5"]) == 0
    assert slept == pytest.approx([2.0])


def test_nothing_is_done_away_with_while_one_is_restored(tmp_path: Path) -> None:
    place = Folder(tmp_path)
    for n in (1, 2):
        take(Node(index=n, CURRENT=b"%d" % n), place, later=n)
    with operations.restoring(place, NOW):
        assert operations.tidy(place, 1, NOW, "c") == []
    assert len(operations.tidy(place, 1, NOW, "c")) == 1


def test_the_newest_is_the_one_that_holds_most_whatever_a_clock_said(tmp_path: Path) -> None:
    place = Folder(tmp_path)
    ahead = take(Node(index=1, CURRENT=b"1"), place, later=30 * 86_400)
    newest = take(Node(index=2, CURRENT=b"2"), place)
    assert operations.tidy(place, 1, NOW, "c") == [ahead.id]
    assert operations.listed(place).backups == [newest]


def test_one_that_takes_days_is_not_forgotten(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: the marker of a long backup was considered abandoned, and its files were pruned."""
    monkeypatch.setattr(operations, "RENEWED_S", 0.01)
    place = Folder(tmp_path)

    async def main() -> None:
        async with operations.running(place, NOW - timedelta(days=3)):
            while len(place.names("running")) < 3:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            assert not operations.tidy(place, 1, datetime.now(UTC), "c")
            assert place.names("running")
        assert place.names("running") == []

    asyncio.run(main())


def test_what_was_done_away_with_meanwhile_makes_no_backup(tmp_path: Path) -> None:
    class DeletingRepository(Folder):
        def put(self, name: str, content: IO[bytes]) -> None:
            super().put(name, content)
            for each in self.names("files"):
                self.delete(f"files/{each}")

    with pytest.raises(PlaceError, match="files were deleted from the repository during the backup"):
        take(Node(CURRENT=b"1"), DeletingRepository(tmp_path))
    assert operations.listed(Folder(tmp_path)).backups == []
