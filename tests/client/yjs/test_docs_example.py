"""The example in docs/yjs.md prints the documented output."""

import re
import subprocess
import sys

import pytest

from tests.support.server_process import ROOT, clean_environment, running_server

pytestmark = pytest.mark.integration


def test_the_program_on_the_page() -> None:
    page = (ROOT / "docs" / "yjs.md").read_text()
    (program,) = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    (output,) = re.findall(r"```\n(News.*?)```", page, re.DOTALL)
    with running_server() as server:
        program = program.replace("http://127.0.0.1:4437", server.url)
        done = subprocess.run(
            [sys.executable, "-c", program], env=clean_environment(), capture_output=True, text=True, check=False
        )
    assert (done.stdout, done.stderr) == (output, "")
