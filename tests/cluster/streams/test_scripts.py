"""State machine scripts. Each runs with several step lengths and must produce the same output and stored data."""

from pathlib import Path

import pytest

from tests.cluster.streams.harness import Script
from tests.support.datadriven import run_script, scripts

STEP_LENGTHS = (1, 3, None)


@pytest.mark.parametrize("path", scripts(__file__), ids=lambda path: path.stem)
def test_script(path: Path, rewrite: bool) -> None:
    disks = []
    for step_length in STEP_LENGTHS:
        script = Script(step_length)
        run_script(path, script.handle, rewrite=rewrite and step_length == 1)
        script.end_step(check_all_content=True)
        disks.append(script.dump())
    assert all(disk == disks[0] for disk in disks), "the stored data must not depend on the step length"
