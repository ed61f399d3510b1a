"""Running detectors against a planted bug, and searching for one that catches it."""

import functools
import os
import re
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from tests.mutation.bugs import PATCHES, POWER_LOSS, SOURCE_ROOTS, Detector, plant
from tests.robustness.power_loss.runner import run_power_loss
from tests.support.server_process import ROOT

SEARCHED_TESTS: Final = {
    "cluster": ("raft", "replica", "driver", "membership"),
    "node": ("storage", "driver", "replica"),
}
"""For each directory of patches, the directories of ``tests/cluster`` to search for a failing test."""
HANG_S: Final = 60
"""A test that runs longer counts as failed."""
STALE_PATCH: Final = re.compile(r"\b(AttributeError|NameError|ImportError|ModuleNotFoundError|TypeError)\b")
"""Failures that suggest a patch written for older code, not the bug that it describes."""


class Catch(NamedTuple):
    """A detector that fails with the bug, and the first line of its failure."""

    detector: Detector
    failure: str


def catch(bug: str, recorded: Detector | None, limit: int) -> Catch | None:
    """Plant the bug and return the first detector that catches it, starting with the recorded one.

    ``limit`` is the maximum number of simulation seeds or power cuts in a search.

    Raises:
        AssertionError: The patch is out of date, or the detectors cannot run.
    """
    with tempfile.TemporaryDirectory(prefix="planted-") as folder:
        sources = Path(folder) / "source"
        plant(bug, sources)
        found = next(filter(None, _attempts(sources, PATCHES[bug].parent.name, recorded, limit)), None)
    assert found is None or not STALE_PATCH.search(found.failure), f"the patch seems out of date: {found}"
    return found


def _attempts(sources: Path, kind: str, recorded: Detector | None, limit: int) -> Iterator[Catch | None]:
    if isinstance(recorded, int):
        yield _run_seed(sources, recorded)
    elif recorded == POWER_LOSS:
        yield _cut_power(sources, limit)
    elif recorded is not None:
        yield _run_tests(sources, recorded)
    if kind == "cluster":
        yield from (_run_seed(sources, seed) for seed in range(limit) if seed != recorded)
    yield _run_tests(
        sources, "-m", "not (integration or nightly)", *(f"tests/cluster/{d}" for d in SEARCHED_TESTS[kind])
    )
    if kind == "node" and recorded != POWER_LOSS:
        yield _cut_power(sources, limit)


def _run_seed(sources: Path, seed: int) -> Catch | None:
    violation = _violation(sources, seed)
    if violation is None:
        return None
    assert _violation(ROOT, seed) is None, f"seed {seed} also fails without the bug: {_violation(ROOT, seed)}"
    return Catch(seed, violation)


@functools.cache
def _violation(sources: Path, seed: int) -> str | None:
    done = _run_module(sources, "tests.simulation", "--seed", str(seed))
    if done.returncode == 0:
        return None
    found = re.search(r"^seed \d+: \d+ violations.*\n  (.*)", done.stdout, re.MULTILINE)
    assert found, f"the simulation crashed with seed {seed}:\n{done.stderr[-2000:]}"
    return found[1]


def _run_tests(sources: Path, *selection: str) -> Catch | None:
    with tempfile.TemporaryDirectory(prefix="planted-") as folder:
        found = _first_failure(sources, folder, *selection)
        assert found is None or not _first_failure(ROOT, folder, str(found.detector)), f"fails without the bug: {found}"
    return found


def _first_failure(sources: Path, folder: str, *selection: str) -> Catch | None:
    options = ["-x", "-v", "--tb=no", "-p", "no:cacheprovider", "--basetemp", folder]
    options += ["-o", f"faulthandler_timeout={HANG_S}", "-o", "faulthandler_exit_on_timeout=true"]
    done = _run_module(sources, "pytest", *options, *selection)
    if failed := re.search(r"^FAILED (tests/.*?)(?: - (.*))?$", done.stdout, re.MULTILINE):
        return Catch(failed[1], failed[2] or "failed")
    started = re.findall(r"^(tests/\S+::\S+)", done.stdout, re.MULTILINE)
    if "Timeout" in done.stderr and started:
        return Catch(started[-1], f"did not finish within {HANG_S} s")
    assert done.returncode == 0, f"the tests did not run:\n{done.stdout[-2000:]}{done.stderr[-2000:]}"
    return None


def _cut_power(sources: Path, rounds: int) -> Catch | None:
    """Cut the power of a real node repeatedly. The outcome depends on timing, so there is no seed to record."""
    figures = run_power_loss(rounds, secrets.token_hex(4), sources.parent, sources=sources, log=lambda _: None)
    return Catch(POWER_LOSS, figures.violations[0]) if figures.violations else None


def _run_module(sources: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a module of this repository with the packages in ``sources``."""
    path = os.pathsep.join(str(sources / root) for root in SOURCE_ROOTS)
    environment = os.environ | {"PYTHONPATH": path, "COLUMNS": "1000"}  # pytest truncates messages to COLUMNS.
    command = [sys.executable, "-m", *arguments]
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
