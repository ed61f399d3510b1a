"""The example in docs/state.md prints the documented output."""

import re
import subprocess
import sys

import pytest

from tests.support.server_process import ROOT, clean_environment, running_server

pytestmark = pytest.mark.integration


def test_the_program_on_the_page() -> None:
    page = (ROOT / "docs" / "state.md").read_text()
    (program,) = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    (output,) = re.findall(r"```\n(RowChange.*?)```", page, re.DOTALL)
    with running_server() as server:
        program = program.replace("Client()", f"Client('127.0.0.1:{server.ports['grpc']}')")
        done = subprocess.run(
            [sys.executable, "-c", program], env=clean_environment(), capture_output=True, text=True, check=False
        )
    assert (done.stdout, done.stderr) == (output, "")
