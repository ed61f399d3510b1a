"""The planted bugs and their recorded detectors."""

import json
import os
import shutil
import subprocess
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tests.support.server_process import ROOT

Detector = int | str
"""A simulation seed, a pytest node ID, or ``POWER_LOSS``."""

POWER_LOSS: Final = "power-loss"
SOURCE_ROOTS: Final = ("cluster", "client", "proto")
PATCHES: Final = {path.stem: path for path in sorted(Path(__file__).parent.glob("*/*.patch"))}
DETECTORS: Final = Path(__file__).with_name("detectors.toml")


def load_detectors() -> dict[str, Detector]:
    return tomllib.loads(DETECTORS.read_text())


def save_detectors(detectors: Mapping[str, Detector]) -> None:
    header = [line for line in DETECTORS.read_text().splitlines() if line.startswith("#")]
    entries = [f"{bug} = {json.dumps(detector)}" for bug, detector in sorted(detectors.items())]
    DETECTORS.write_text("\n".join([*header, *entries, ""]))


def apply_patch(bug: str, sources: Path) -> None:
    # Inside a repository, git would resolve the patch's paths against that repository's root.
    environment = os.environ | {"GIT_CEILING_DIRECTORIES": str(sources.parent)}
    command = ["git", "apply", "-C1", str(PATCHES[bug])]
    process = subprocess.run(command, cwd=sources, env=environment, capture_output=True, text=True, check=False)
    assert process.returncode == 0, f"{bug}.patch no longer applies: {process.stderr}"


def plant(bug: str, sources: Path) -> None:
    """Copy the source roots to ``sources`` and apply the bug's patch there."""
    for root in SOURCE_ROOTS:
        shutil.copytree(ROOT / root, sources / root, ignore=shutil.ignore_patterns("node_modules"))
    apply_patch(bug, sources)
