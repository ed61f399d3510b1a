"""Tests of the npm package @durable-streams/client, with one Node.js script per topic."""

from pathlib import Path

import pytest

from tests.support import npm

pytestmark = pytest.mark.integration

HERE = Path(__file__).parent


@pytest.mark.parametrize(
    "command",
    [["basics.mjs"], ["tail.mjs", "long-poll"], ["tail.mjs", "sse"], ["producer.mjs"], ["resend.mjs"], ["state.mjs"]],
    ids=" ".join,
)
def test_script(base_url: str, command: list[str]) -> None:
    script, *arguments = command
    output = npm.run_script(HERE / script, [base_url, *arguments])
    print(output)
    assert output.splitlines()[-1] == "ok"
