"""Fast checks that the planted bugs are up to date. ``make planted`` checks that they are caught."""

import re
import shutil
from pathlib import Path

import pytest

from tests.mutation.bugs import PATCHES, apply_patch, load_detectors
from tests.support.server_process import ROOT


@pytest.mark.parametrize("bug", PATCHES)
def test_patch_is_described_applies_and_compiles(tmp_path: Path, bug: str) -> None:
    description, _, diff = PATCHES[bug].read_text().partition("\ndiff --git")
    assert len(description.strip()) > 80
    files = set(re.findall(r"^\+\+\+ b/(\S+)", diff, re.MULTILINE))
    assert files
    for file in files:
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / file, tmp_path / file)
    apply_patch(bug, tmp_path)
    for file in files:
        patched = (tmp_path / file).read_text()
        assert patched != (ROOT / file).read_text()
        compile(patched, file, "exec")


def test_every_bug_has_a_detector() -> None:
    assert sorted(load_detectors()) == sorted(PATCHES)


def test_recorded_tests_exist() -> None:
    for detector in load_detectors().values():
        if test := re.match(r"(tests/\S+?)::(\w+)", str(detector)):
            assert f"def {test[2]}(" in (ROOT / test[1]).read_text(), detector
