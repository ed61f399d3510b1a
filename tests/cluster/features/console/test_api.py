"""The console's HTTP client, in Node.js."""

from pathlib import Path

import pytest

from durable_streams_cluster.features.console.site import STATIC_DIR
from tests.support import npm


@pytest.mark.integration
def test_distinguishes_404_of_proxy_from_missing_stream() -> None:
    modules = sorted((STATIC_DIR / "lib").glob("*.js"))
    npm.run_script(Path(__file__).with_name("api.test.mjs"), [], imports=modules)
