"""The life cycle of cold data on one node whose bucket is a directory."""

from pathlib import Path

import httpx
import pytest

from tests.e2e.bucket.harness import assert_serves, count_requests, list_files, write_cold_streams
from tests.support.server_process import Server, running, wait_until

pytestmark = pytest.mark.integration


def test_offloaded_stream_survives_kill_and_its_deletion_empties_the_bucket(tmp_path: Path) -> None:
    directory = tmp_path / "bucket"
    directory.mkdir()
    with running(Server(tmp_path / "node", bucket=str(directory), pack_after="10ms", erase_within="4s")) as server:
        streams = write_cold_streams([server], "s")
        server.kill()
        server.start()
        downloads = count_requests(server, "get")
        assert_serves(server, streams)
        assert count_requests(server, "get") > downloads
        httpx.delete(server.stream("s")).raise_for_status()
        wait_until(lambda: not list_files(directory), "the objects were not deleted")
