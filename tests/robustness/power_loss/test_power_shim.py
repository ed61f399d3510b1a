"""Tests of the shim's fault injection rules."""

import errno
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.robustness.power_loss.shim import HANG, KILL, CallKind, Rule, Shim
from tests.support.server_process import ROOT, wait_until

pytestmark = pytest.mark.integration


def run_program(shim: Shim, program: str) -> subprocess.CompletedProcess[str]:
    """Run a Python program under the shim. It can use ``os``, ``errno``, ``time`` and ``fails`` without imports."""
    helpers = """
import errno, os, time
def fails(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]
"""
    environment = os.environ | shim.environment() | {"PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-c", helpers + program]
    return subprocess.run(command, cwd=shim.root, env=environment, capture_output=True, text=True, check=False)


def make_shim(tmp_path: Path, *, journal: bool = False) -> Shim:
    return Shim(tmp_path / "disk", tmp_path / "aside", journal=journal)


def test_fails_nth_fsync_of_matching_files(tmp_path: Path) -> None:
    shim = make_shim(tmp_path)
    rule = shim.add_rule(Rule({CallKind.SYNC}, "*.log", error=errno.EIO, skip=1, times=1))
    result = run_program(
        shim,
        """
a, b = (os.open(name, os.O_RDWR | os.O_CREAT) for name in ("a.log", "b.txt"))
print(fails(os.fsync, b), fails(os.fsync, a), fails(os.fsync, b), fails(os.fdatasync, a), fails(os.fsync, a))
""",
    )
    assert result.stdout.split() == ["None", "None", "None", "EIO", "None"], result.stderr
    assert shim.counts(rule) == (3, 1)


def test_injects_enospc(tmp_path: Path) -> None:
    shim = make_shim(tmp_path)
    shim.add_rule(Rule({CallKind.WRITE, CallKind.CREATE}, "sub/*", error=errno.ENOSPC, skip=2))
    result = run_program(
        shim,
        """
os.mkdir("sub")
file = os.open("sub/a", os.O_RDWR | os.O_CREAT)
os.write(file, b"1")
print(fails(os.write, file, b"2"), fails(os.pwrite, file, b"3", 0), fails(os.open, "sub/b", os.O_CREAT | os.O_RDWR))
print(os.path.getsize("sub/a"), os.listdir("sub"))
""",
    )
    assert result.stdout.split("\n")[:2] == ["ENOSPC ENOSPC ENOSPC", "1 ['a']"], result.stderr


def test_kill_rule_waits_for_trigger_rule(tmp_path: Path) -> None:
    shim = make_shim(tmp_path)
    first = shim.add_rule(Rule({CallKind.CREATE}, "*.log", skip=1, times=1))
    second = shim.add_rule(Rule({CallKind.WRITE}, "*.log", error=KILL, skip=1, after=first))
    result = run_program(
        shim,
        """
a = os.open("1.log", os.O_RDWR | os.O_CREAT)
for _ in range(5):
    os.write(a, b"x")
b = os.open("2.log", os.O_RDWR | os.O_CREAT)
for _ in range(5):
    os.write(b, b"y")
""",
    )
    assert result.returncode == -9
    assert [(shim.root / name).read_bytes() for name in ("1.log", "2.log")] == [b"xxxxx", b"y"]
    assert [shim.counts(rule)[1] for rule in (first, second)] == [1, 1]
    shim.clear()
    assert run_program(shim, "os.write(os.open('2.log', os.O_RDWR), b'zz')").returncode == 0


def test_delay_rule_matches_only_fsync(tmp_path: Path) -> None:
    shim = make_shim(tmp_path)
    rule = shim.add_rule(Rule({CallKind.SYNC}, "a", delay_ms=1.0))
    result = run_program(shim, "a = os.open('a', os.O_RDWR | os.O_CREAT)\nos.write(a, b'1')\nos.fsync(a)")
    assert result.returncode == 0, result.stderr
    assert shim.counts(rule) == (1, 1)


def test_read_hangs_until_rules_are_cleared(tmp_path: Path) -> None:
    shim = make_shim(tmp_path)
    file = shim.root / "a"
    file.write_text("old")
    rule = shim.add_rule(Rule({CallKind.READ}, "a", delay_ms=HANG))
    with ThreadPoolExecutor() as threads:
        result = threads.submit(run_program, shim, "print(os.pread(os.open('a', os.O_RDONLY), 3, 0).decode())")
        try:
            wait_until(lambda: shim.counts(rule) == (1, 1), "the read did not reach the shim")
            file.write_text("new")
        finally:
            shim.clear()
    assert result.result().stdout == "new\n"
