"""Tests that the journal records every change, and that a power cut drops only unsynced data."""

import os
import random
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.storage.crashes import DATA, MIB, batch_value, reopen, stored_seqs, write
from tests.robustness.power_loss.crash_points import find_suspicious_points, list_crash_points
from tests.robustness.power_loss.cut import DROP_ALL, RANDOM_LOSS, Disk, write_crash_image
from tests.robustness.power_loss.journal import JournalError
from tests.robustness.power_loss.shim import KILL, CallKind, Rule, Shim
from tests.robustness.power_loss.test_power_shim import run_program

pytestmark = pytest.mark.integration

SYNCED = b"s" * 10_000
UNSYNCED = b"l" * 20_000

PROGRAM = f"""
SYNCED, UNSYNCED = {SYNCED!r}, {UNSYNCED!r}
def make(name, synced, more=b""):
    file = os.open(name, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
    os.write(file, synced)
    os.fsync(file)
    os.write(file, more)
    return file
def sync(name):
    folder = os.open(name, os.O_RDONLY)
    os.fsync(folder)
    os.close(folder)

make("appended", SYNCED, UNSYNCED)
again = make("overwritten", SYNCED)
for name in ("gone", "renamed", "target", "linked"):
    make(name, name.encode())
shorter = make("shorter", SYNCED)
os.mkdir("d")
make("d/inside", SYNCED)
os.mkdir("d/deeper")
sync("d")
sync(".")
# No directory is synced after this point, and of the files only those that make() creates.
os.pwrite(again, b"o" * 5_000, 2_000)
os.unlink("gone")
os.rename("renamed", "target")
os.link("linked", "second")
os.ftruncate(shorter, 100)
os.writev(shorter, [b"x", b"y" * 50])
make("nameless", SYNCED)
os.mkdir("e")
make("e/inside", SYNCED)
os.rmdir("d/deeper")
with open("d/stdio", "wb") as file:
    file.write(UNSYNCED)
with open("d/stdio", "ab") as file:
    file.write(b"more")
os.truncate("d/stdio", 100)
os.posix_fallocate(os.open("fallocated", os.O_RDWR | os.O_CREAT), 100, 1_000)
"""


def run_journaled(tmp_path: Path, program: str = PROGRAM) -> tuple[Shim, Disk]:
    shim = Shim(tmp_path / "disk", tmp_path / "aside", journal=True)
    disk = Disk(shim)
    result = run_program(shim, program)
    assert result.returncode == 0, result.stderr
    return shim, disk


def test_worst_case_cut_keeps_only_synced_data(tmp_path: Path) -> None:
    shim, disk = run_journaled(tmp_path)
    loss = disk.cut(random.Random(0), DROP_ALL)
    paths = {str(path.relative_to(shim.root)): path for path in shim.root.rglob("*")}
    names = ["appended", "d", "d/deeper", "d/inside", "gone", "linked", "overwritten", "renamed", "shorter", "target"]
    assert sorted(paths) == names
    for name in ("appended", "overwritten", "shorter", "d/inside"):
        assert paths[name].read_bytes() == SYNCED, name
    for name in ("gone", "renamed", "target", "linked"):
        assert paths[name].read_bytes() == name.encode(), name
    assert loss.dropped_bytes > len(UNSYNCED)
    assert loss.reverted_entries == 9
    assert not list(shim.graveyard.iterdir())
    # Cut the power again, starting from the result of the first cut.
    assert run_program(shim, "make = os.open('appended', os.O_RDWR)\nos.pwrite(make, b'more', 9_000)").returncode == 0
    disk.cut(random.Random(1), DROP_ALL)
    assert paths["appended"].read_bytes() == SYNCED


def test_random_cuts_cover_all_valid_outcomes(tmp_path: Path) -> None:
    """Check that every outcome respects the invariants, and that all possible outcomes eventually occur."""
    _, disk = run_journaled(tmp_path)
    model = disk.build_model()
    seen: set[str] = set()
    for seed in range(300):
        image = tmp_path / "image"
        write_crash_image(model, image, random.Random(seed), RANDOM_LOSS)
        appended = (image / "appended").read_bytes()
        overwritten = (image / "overwritten").read_bytes()
        assert appended[: len(SYNCED)] == SYNCED
        assert len(SYNCED) <= len(appended) <= len(SYNCED + UNSYNCED)
        assert len(overwritten) == len(SYNCED)
        assert overwritten[:2_000] + overwritten[7_000:] == SYNCED[:5_000]
        assert set(overwritten[2_000:7_000]) <= set(b"so")
        assert (image / "d" / "inside").read_bytes() == SYNCED
        tail = appended[len(SYNCED) :]
        pages = {tail[start : start + 512].strip(b"l") == b"" for start in range(0, len(tail), 512)}
        outcomes = {
            "nothing appended": not tail,
            "all appended": tail == UNSYNCED,
            "a prefix": tail and UNSYNCED.startswith(tail) and tail != UNSYNCED,
            "a hole": pages == {True, False} and set(tail) == set(b"l\0"),
            "garbage": bool(set(tail) - set(b"l\0")),
            "partial overwrite": set(overwritten[2_000:7_000]) == set(b"so"),
            "the unlink undone": (image / "gone").exists(),
            "the unlink done": not (image / "gone").exists(),
            "the rename undone": (image / "renamed").exists() and (image / "target").read_bytes() == b"target",
            "the rename done": (image / "target").read_bytes() == b"renamed" and not (image / "renamed").exists(),
            "synced bytes without a name": not (image / "nameless").exists(),
            "a name": (image / "nameless").exists(),
            "a second name": (image / "second").exists(),
            "a directory without its entries": (image / "e").exists() and not (image / "e" / "inside").exists(),
            "a later entry survives an earlier one": (image / "e").exists() and not (image / "nameless").exists(),
        }
        seen |= {name for name, occurred in outcomes.items() if occurred}
        missing = set(outcomes) - seen
        _remove(image)
    assert not missing


def _remove(folder: Path) -> None:
    for path in sorted(folder.rglob("*"), reverse=True):
        path.rmdir() if path.is_dir() else path.unlink()
    folder.rmdir()


UNJOURNALED_CHANGES: dict[str, Callable[[Path], object]] = {
    "an append": lambda root: (root / "d" / "inside").write_bytes(SYNCED + b"x"),
    "an overwrite": lambda root: (root / "overwritten").write_bytes(SYNCED),
    "a truncation": lambda root: os.truncate(root / "appended", 3),
    "a new file": lambda root: (root / "new").write_bytes(b""),
    "a removal": lambda root: (root / "linked").unlink(),
    "a rename": lambda root: (root / "linked").rename(root / "other"),
    "a change to a file that is not in the journal": lambda root: (root / "before").write_bytes(b"other!"),
}


@pytest.mark.parametrize("change", UNJOURNALED_CHANGES)
def test_detects_changes_that_bypass_shim(tmp_path: Path, change: str) -> None:
    (tmp_path / "disk").mkdir()
    (tmp_path / "disk" / "before").write_bytes(b"before")
    shim, disk = run_journaled(tmp_path)
    UNJOURNALED_CHANGES[change](shim.root)
    with pytest.raises(JournalError):
        disk.cut(random.Random(0))


UNSUPPORTED_CALLS = {
    "stdio": "import ctypes; ctypes.CDLL(None).fopen(b'x', b'w')",
    "mmap": "import mmap; f = os.open('x', os.O_RDWR | os.O_CREAT); os.write(f, b'x'); mmap.mmap(f, 1)",
    "sendfile": "f = os.open('x', os.O_RDWR | os.O_CREAT); os.sendfile(f, f, 0, 1)",
    "a symbolic link": "os.symlink('x', 'y')",
    "O_SYNC": "os.open('x', os.O_RDWR | os.O_CREAT | os.O_SYNC)",
    "a directory's rename": "os.mkdir('a'); os.rename('a', 'b')",
    "another process": "os.fork() or os.open('x', os.O_RDWR | os.O_CREAT); os.wait()",
}


@pytest.mark.parametrize("call", UNSUPPORTED_CALLS)
def test_unsupported_call_aborts_and_invalidates_journal(tmp_path: Path, call: str) -> None:
    shim = Shim(tmp_path / "disk", tmp_path / "aside", journal=True)
    disk = Disk(shim)
    result = run_program(shim, UNSUPPORTED_CALLS[call])
    assert result.returncode == -signal.SIGABRT or call == "another process"
    assert "shim: " in result.stderr
    with pytest.raises(JournalError, match="unsupported call"):
        disk.cut(random.Random(0))


@pytest.mark.parametrize(
    "kind", [CallKind.WRITE, CallKind.SYNC, CallKind.RENAME, CallKind.UNLINK, CallKind.CREATE, CallKind.MKDIR]
)
def test_journal_is_consistent_after_kill_at_any_call(tmp_path: Path, kind: CallKind) -> None:
    for skip in range(4):
        shim = Shim(tmp_path / f"{skip}" / "disk", tmp_path / f"{skip}" / "aside", journal=True)
        disk = Disk(shim)
        shim.add_rule(Rule({kind}, "*", error=KILL, skip=skip))
        run_program(shim, PROGRAM)
        disk.resolve_pending()
        shim.clear()
        run_program(shim, "os.write(os.open('later', os.O_RDWR | os.O_CREAT), b'x')")
        disk.cut(random.Random(skip))


def test_data_is_never_durable_after_failed_fsync(tmp_path: Path) -> None:
    shim = Shim(tmp_path / "disk", tmp_path / "aside", journal=True)
    disk = Disk(shim)
    shim.add_rule(Rule({CallKind.SYNC}, "a", error=5, times=1))
    program = """
file = os.open("a", os.O_RDWR | os.O_CREAT)
os.fsync(os.open(".", os.O_RDONLY))
os.write(file, b"1")
print(fails(os.fsync, file), fails(os.fsync, file))
os.write(file, b"2")
os.fsync(file)
"""
    assert run_program(shim, program).stdout.split() == ["EIO", "None"]
    disk.cut(random.Random(0), DROP_ALL)
    assert (shim.root / "a").read_bytes() == b"\0" + b"2"


def test_journal_captures_all_rocksdb_io(tmp_path: Path) -> None:
    """Check that the shim sees the SST, WAL and compaction I/O of the RocksDB extension module."""
    shim, disk = run_journaled(
        tmp_path,
        """
from pathlib import Path
from tests.cluster.storage.crashes import write, reopen
for _ in range(3):
    kv = reopen(Path("kv"))
    for _ in range(6):
        write(kv, 300)
        kv.sync()
        kv.flush()
    kv.close()
""",
    )
    model = disk.build_model()
    assert model.count(CallKind.CREATE, ".log") > 18
    assert model.count(CallKind.CREATE, ".sst") > 18
    assert model.count(CallKind.SYNC) > 100
    assert sum(len(file.content) for file in model.files.values()) > 5 * MIB
    disk.cut(random.Random(0), DROP_ALL)
    kv = reopen(shim.root / "kv")
    assert stored_seqs(kv) == list(range(1, 5_401))
    assert kv.get(DATA, (5_400).to_bytes(8, "big")) == batch_value(5_400)
    write(kv)
    kv.close()


def test_model_at_earlier_crash_point(tmp_path: Path) -> None:
    """Check that data becomes durable when its fsync completes, and not earlier."""
    program = """
file = os.open("a.log", os.O_RDWR | os.O_CREAT)
os.fsync(os.open(".", os.O_RDONLY))
for text in (b"1", b"2", b"3"):
    os.write(file, text)
    os.fsync(file)
other = os.open("b.log", os.O_RDWR | os.O_CREAT)
os.write(other, b"4")
os.write(file, b"5")
record = os.open("synced-batch", os.O_RDWR | os.O_CREAT)
os.fsync(other)
os.fsync(record)
os.fsync(file)
"""
    _, disk = run_journaled(tmp_path, program)
    model = disk.build_model()
    seen = []
    for kind, positions in sorted(list_crash_points(model).items()):
        for position in positions:
            image = tmp_path / "image"
            write_crash_image(model.at(position), image, random.Random(0), DROP_ALL)
            name = image / "a.log"
            seen.append((kind, name.read_bytes() if name.exists() else b"no name"))
            _remove(image)
    at_wal_syncs = [content for kind, content in seen if kind == "sync of a WAL"]
    assert at_wal_syncs[:6] == [b"", b"1", b"1", b"12", b"12", b"123"]
    assert at_wal_syncs[-2:] == [b"123", b"1235"]
    assert [content for kind, content in seen if kind == "sync of a directory"] == [b"no name", b""]
    # One point has two unsynced WALs; at the other, synced-batch is synced while one WAL is unsynced.
    contents = [len(model.at(position).files) for position in find_suspicious_points(model)]
    assert len(contents) == 2
