"""Startup checks, lost objects and the cost of a cold read, on one node."""

import contextlib
import json
import subprocess
from collections.abc import Mapping
from pathlib import Path

import httpx
import obstore
import pytest

from tests.e2e.bucket.harness import (
    assert_serves,
    count_uploaded_bytes,
    read_metric,
    wait_until_offloaded,
    write_cold_streams,
)
from tests.e2e.bucket.proxy import Fault, FaultyProxy, corrupt
from tests.support.seaweedfs import OTHER_BUCKET, SeaweedFs
from tests.support.server_process import NotReadyError, Server, running, wait_until

pytestmark = pytest.mark.nightly(part="bucket")

CHAT_TOKENS = 2_000


def store_cold_stream(folder: Path, bucket: str) -> tuple[Server, dict[str, bytes]]:
    """Return a stopped node whose stream ``cold`` is in the bucket, and the content of that stream."""
    with running(Server(folder, bucket=bucket, pack_after="1s")) as server:
        return server, write_cold_streams([server], "cold")


def get_startup_error(server: Server) -> str:
    """Require that a node exits before it is ready, and return its last line."""
    with pytest.raises(NotReadyError, match="exited with code"):
        server.start()
    assert server.process.wait() != 0
    return get_error_line(server.process.stderr)


def get_config_check_error(server: Server) -> str:
    command = server.command()
    position = command.index("serve")
    command[position : position + 1] = ["config", "check"]
    result = subprocess.run(command, env=server.environment(), capture_output=True, text=True, check=False, timeout=120)
    assert result.returncode != 0
    return get_error_line(result.stderr)


def get_error_line(stderr: str) -> str:
    line = stderr.splitlines()[-1]
    assert line.startswith("durable-streams: error: bucket: "), stderr
    assert "Next step: " in line
    assert "Traceback" not in stderr
    return line


@pytest.mark.parametrize(
    ("variables", "url", "cause"),
    [
        pytest.param({"AWS_SECRET_ACCESS_KEY": "wrong"}, "", "SignatureDoesNotMatch", id="wrong-secret"),
        pytest.param({"AWS_ACCESS_KEY_ID": "wrong"}, "", "InvalidAccessKeyId", id="wrong-key"),
        pytest.param({}, "s3://missing/prefix", "NoSuchBucket", id="missing-bucket"),
    ],
)
def test_startup_and_config_check_reject_unusable_bucket(
    tmp_path: Path, bucket: str, monkeypatch: pytest.MonkeyPatch, variables: Mapping[str, str], url: str, cause: str
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    server = Server(tmp_path, bucket=url or bucket)
    for error in (get_config_check_error(server), get_startup_error(server)):
        assert (url or bucket) in error
        assert cause in error


def test_startup_rejects_other_bucket_and_removed_setting(tmp_path: Path, bucket: str) -> None:
    server, streams = store_cold_stream(tmp_path, bucket)
    server.settings["bucket"] = f"s3://{OTHER_BUCKET}/prefix"
    assert f"keeps old data in {bucket}, and s3://{OTHER_BUCKET}/prefix lacks the object" in get_startup_error(server)
    del server.settings["bucket"]
    assert f"is not set, but this cluster keeps old data in {bucket}" in get_startup_error(server)
    server.settings["bucket"] = bucket
    with running(server):
        assert_serves(server, streams)


@pytest.mark.parametrize("fault", ["hang", "fail"])
def test_node_starts_during_outage_and_uploads_afterwards(
    tmp_path: Path, bucket: str, proxy: FaultyProxy, fault: Fault
) -> None:
    server, streams = store_cold_stream(tmp_path, bucket)
    with contextlib.ExitStack() as stack:
        with proxy.inject(fault):
            stack.enter_context(running(server))
            assert httpx.get(f"{server.ops_url}/readyz").status_code == 200
            streams["new"] = bytes(10_000)
            httpx.put(server.stream("new"), content=streams["new"]).raise_for_status()
            assert httpx.get(server.stream("cold")).status_code == 503
        wait_until(lambda: count_uploaded_bytes([server]) > 0, "the uploads did not resume")
        assert_serves(server, streams)


@pytest.mark.parametrize("loss", ["deleted", "damaged", "truncated"])
def test_lost_object_is_reported_and_can_be_put_back(
    tmp_path: Path, seaweedfs: SeaweedFs, bucket: str, loss: str
) -> None:
    with running(Server(tmp_path, bucket=bucket, pack_after="1s")) as server:
        streams = write_cold_streams([server], "cold")
        store = seaweedfs.open(bucket)
        objects = {path: bytes(obstore.get(store, path).bytes()) for path in seaweedfs.list_sizes(bucket)}
        for path, content in objects.items():
            if loss == "deleted":
                obstore.delete(store, path)
            else:
                obstore.put(store, path, corrupt(content) if loss == "damaged" else content[:10])
        assert read_metric(server, "bucket_lost_objects") == 0 or loss == "deleted"
        response = httpx.get(server.stream("cold"))
        assert (response.status_code, response.json()["error"]["code"]) == (424, "data_loss")
        assert read_metric(server, "bucket_lost_blocks_total") >= 1  # The sweep that follows reads the block too.
        assert read_metric(server, "bucket_lost_objects") == 1
        assert httpx.get(f"{server.ops_url}/readyz").status_code == 200
        for path, content in objects.items():
            obstore.put(store, path, content)
        assert_serves(server, streams)
        wait_until(lambda: read_metric(server, "bucket_lost_objects") == 0, "the object is still reported as lost")


def test_cold_chat_needs_one_download(tmp_path: Path, bucket: str, proxy: FaultyProxy) -> None:
    deltas = [{"type": "text-delta", "id": "response-1", "delta": f" word{number}"} for number in range(CHAT_TOKENS)]
    # Without packing, a pause of this test cannot split the chat across objects.
    server = Server(tmp_path, bucket=bucket, pack_after="off")
    with running(server), httpx.Client(headers={"content-type": "application/json"}) as client:
        client.put(server.stream("chat")).raise_for_status()
        for delta in deltas:
            client.post(server.stream("chat"), content=json.dumps(delta)).raise_for_status()
    server.settings["pack_after"] = "1s"
    with running(server):
        wait_until_offloaded([server], 1)
    server.settings["pack_after"] = "off"
    with running(server):
        downloads = proxy.downloads
        assert httpx.get(server.stream("chat")).json() == deltas
        assert proxy.downloads == downloads + 1
