"""The Python examples in the SDK guides print the documented output.

``tests/e2e/test_docs.py`` runs the shell commands of the guides.
"""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.server_process import LOOPBACK, ROOT, Server, clean_environment, running_server

pytestmark = pytest.mark.integration

RUN_WITH_TOP_LEVEL_AWAIT = """
import ast, asyncio, sys
asyncio.run(eval(compile(sys.stdin.read(), "<guide>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)))
"""


def join_blocks(markdown: str, language: str) -> str:
    return "".join(re.findall(rf"^```{language}\n(.*?)^```$", markdown, re.DOTALL | re.MULTILINE))


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with running_server(webhooks_allow=f"http://{LOOPBACK}:*") as server:
        yield server


@pytest.mark.parametrize(
    "guide", ["langgraph", "metadata", "openai-agents", "python-sdk", "state", "subscriptions", "writer-leases", "yjs"]
)
def test_examples_print_documented_output(guide: str, server: Server, tmp_path: Path) -> None:
    markdown = (ROOT / "docs" / "guides" / f"{guide}.md").read_text()
    ports = {"4437": server.ports["http"], "4438": server.ports["grpc"]}
    program = re.sub(r"(?<=:)443[78]\b", lambda match: str(ports[match[0]]), join_blocks(markdown, "python"))
    result = subprocess.run(
        [sys.executable, "-c", RUN_WITH_TOP_LEVEL_AWAIT],
        input=program,
        cwd=tmp_path,
        env=clean_environment(),
        capture_output=True,
        text=True,
        check=False,
    )
    assert (result.stdout, result.stderr) == (join_blocks(markdown, "text"), "")
