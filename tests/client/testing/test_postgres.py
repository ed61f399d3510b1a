"""The temporary PostgreSQL server."""

import os
import shutil
import sys
from pathlib import Path

import pytest

from durable_streams_client.testing import postgres
from durable_streams_client.testing.postgres import PostgresNotFoundError, PostgresNotReadyError, running_postgres
from tests.support.cluster_process import wait_for_exit
from tests.support.postgres import Database
from tests.support.server_process import Process

PARENT = """
import time
from durable_streams_client.testing.postgres import running_postgres
from tests.support.postgres import Database
with running_postgres() as server:
    print("ready", Database(server).execute("SHOW data_directory")[0][0], flush=True)
    time.sleep(600)  # Keep the server running until the test kills this process.
"""


def test_missing_installation_names_the_install_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(postgres, "DEBIAN_DIRECTORY", tmp_path)
    with pytest.raises(PostgresNotFoundError, match="apt-get install postgresql"), running_postgres():
        pass


@pytest.mark.nightly(part="postgres")
def test_keeps_data_across_restarts_and_removes_it_at_exit() -> None:
    with running_postgres() as server:
        database = Database(server)
        database.execute("CREATE TABLE kept AS SELECT 1")
        for immediate in (False, True):
            server.stop(immediate=immediate)
            server.start()
            assert database.execute("TABLE kept") == [(1,)]
        [(data_dir,)] = database.execute("SHOW data_directory")
    assert not Path(data_dir).exists()


@pytest.mark.nightly(part="postgres")
def test_failed_start_quotes_the_log() -> None:
    with pytest.raises(PostgresNotReadyError, match="no_such"), running_postgres(settings={"no_such": "1"}):
        pass


@pytest.mark.nightly(part="postgres")
def test_stops_when_its_parent_is_killed(tmp_path: Path, pytestconfig: pytest.Config) -> None:
    parent = Process([sys.executable, "-c", PARENT], os.environ, pytestconfig.rootpath, tmp_path / "log")
    try:
        parent.wait_ready()
        data_dir = Path(parent.ready_line.split()[1])
        pid = int((data_dir / "postmaster.pid").read_text().split()[0])
    finally:
        parent.kill()
    wait_for_exit([pid])
    shutil.rmtree(data_dir.parent)
