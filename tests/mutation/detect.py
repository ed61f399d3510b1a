"""Functions that run detectors against a planted bug and search for one that catches it."""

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
from tests.simulation.knobs import FIRST_BUCKET_SEED, FIRST_LIFETIME_SEED, FIRST_PACKING_SEED, is_bucket_seed
from tests.simulation.runner import FIRST_SHARDED_SEED
from tests.support.server_process import ROOT

SEARCHED_TESTS: Final = {
    "cluster": ("raft", "replica", "driver", "membership"),
    "cold_tier": ("cold_tier", "streams", "service"),
    "lifetimes": ("streams", "service"),
    "node": ("storage", "driver", "replica"),
    "packing": ("streams", "storage"),
    "sharding": ("streams", "routing", "features/subscriptions"),
}
"""For each directory of patches, the directories of ``tests/cluster`` to search for a failing test."""
FIRST_SEEDS: Final = {
    "cluster": 0,
    "cold_tier": FIRST_BUCKET_SEED,
    "lifetimes": FIRST_LIFETIME_SEED,
    "packing": FIRST_PACKING_SEED,
    "sharding": FIRST_SHARDED_SEED,
}
"""For the directories of patches that the simulation can catch, the first seed of a search."""
TEST_TIMEOUT_S: Final = 60
"""Time limit for one test. A test that exceeds it counts as failed."""
STALE_PATCH: Final = re.compile(r"\b(AttributeError|NameError|ImportError|ModuleNotFoundError|TypeError)\b")
"""Failures that suggest a patch written for older code, not the bug that it describes."""


class Detection(NamedTuple):
    """A detector that fails with the bug, and the first line of its failure."""

    detector: Detector
    failure: str


def detect(bug: str, recorded: Detector | None, limit: int) -> Detection | None:
    """Plant the bug and return the first detector that catches it, starting with the recorded one.

    ``limit`` is the maximum number of simulation seeds or power cuts in a search.

    Raises:
        AssertionError: The patch is out of date, or the detectors cannot run.
    """
    with tempfile.TemporaryDirectory(prefix="planted-") as temp_dir:
        sources = Path(temp_dir) / "source"
        plant(bug, sources)
        detection = next(filter(None, _run_detectors(sources, PATCHES[bug].parent.name, recorded, limit)), None)
    assert detection is None or not STALE_PATCH.search(detection.failure), f"the patch seems out of date: {detection}"
    return detection


def _run_detectors(sources: Path, kind: str, recorded: Detector | None, limit: int) -> Iterator[Detection | None]:
    if isinstance(recorded, int):
        yield _run_seed(sources, recorded)
    elif recorded == POWER_LOSS:
        yield _cut_power(sources, limit)
    elif recorded is not None:
        yield _run_tests(sources, recorded)
    if (first := FIRST_SEEDS.get(kind)) is not None:
        seeds = (seed for seed in range(first, first + limit) if kind != "cold_tier" or is_bucket_seed(seed))
        yield from (_run_seed(sources, seed) for seed in seeds if seed != recorded)
    yield _run_tests(
        sources, "-m", "not (integration or nightly)", *(f"tests/cluster/{d}" for d in SEARCHED_TESTS[kind])
    )
    if kind == "node" and recorded != POWER_LOSS:
        yield _cut_power(sources, limit)


def _run_seed(sources: Path, seed: int) -> Detection | None:
    violation = _first_violation(sources, seed)
    if violation is None:
        return None
    assert _first_violation(ROOT, seed) is None, (
        f"seed {seed} also fails without the bug: {_first_violation(ROOT, seed)}"
    )
    return Detection(seed, violation)


@functools.cache
def _first_violation(sources: Path, seed: int) -> str | None:
    process = _run_module(sources, "tests.simulation", "--seed", str(seed))
    if process.returncode == 0:
        return None
    match = re.search(r"^seed \d+: \d+ violations.*\n  (.*)", process.stdout, re.MULTILINE)
    assert match, f"the simulation crashed with seed {seed}:\n{process.stderr[-2000:]}"
    return match[1]


def _run_tests(sources: Path, *selection: str) -> Detection | None:
    with tempfile.TemporaryDirectory(prefix="planted-") as temp_dir:
        detection = _first_failure(sources, temp_dir, *selection)
        assert detection is None or not _first_failure(ROOT, temp_dir, str(detection.detector)), (
            f"test also fails without the bug: {detection}"
        )
    return detection


def _first_failure(sources: Path, temp_dir: str, *selection: str) -> Detection | None:
    options = ["-x", "-v", "--tb=no", "-p", "no:cacheprovider", "--basetemp", temp_dir]
    options += ["-o", f"faulthandler_timeout={TEST_TIMEOUT_S}", "-o", "faulthandler_exit_on_timeout=true"]
    process = _run_module(sources, "pytest", *options, *selection)
    if failed := re.search(r"^FAILED (tests/.*?)(?: - (.*))?$", process.stdout, re.MULTILINE):
        return Detection(failed[1], failed[2] or "failed")
    started = re.findall(r"^(tests/\S+::\S+)", process.stdout, re.MULTILINE)
    if "Timeout" in process.stderr and started:
        return Detection(started[-1], f"did not finish within {TEST_TIMEOUT_S} s")
    assert process.returncode == 0, f"the tests did not run:\n{process.stdout[-2000:]}{process.stderr[-2000:]}"
    return None


def _cut_power(sources: Path, rounds: int) -> Detection | None:
    """Cut the power of a real node repeatedly. The outcome depends on timing, so there is no seed to record."""
    report = run_power_loss(rounds, secrets.token_hex(4), sources.parent, sources=sources, log=lambda _: None)
    return Detection(POWER_LOSS, report.violations[0]) if report.violations else None


def _run_module(sources: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a module of this repository with the packages in ``sources``."""
    path = os.pathsep.join(str(sources / root) for root in SOURCE_ROOTS)
    environment = os.environ | {"PYTHONPATH": path, "COLUMNS": "1000"}  # pytest truncates messages to COLUMNS.
    command = [sys.executable, "-m", *arguments]
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
