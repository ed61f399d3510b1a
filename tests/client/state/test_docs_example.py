"""The example in docs/state.md prints the documented output."""

import re
import subprocess
import sys

import pytest

from tests.support.server_process import ROOT, clean_environment, running_server

pytestmark = pytest.mark.integration


def test_documented_example() -> None:
    markdown = (ROOT / "docs" / "state.md").read_text()
    (program,) = re.findall(r"```python\n(.*?)```", markdown, re.DOTALL)
    (output,) = re.findall(r"```\n(RowChange.*?)```", markdown, re.DOTALL)
    with running_server() as server:
        program = program.replace("Client()", f"Client('127.0.0.1:{server.ports['grpc']}')")
        result = subprocess.run(
            [sys.executable, "-c", program], env=clean_environment(), capture_output=True, text=True, check=False
        )
    assert (result.stdout, result.stderr) == (output, "")
