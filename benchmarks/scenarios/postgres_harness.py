"""The connector process and the result type that the Postgres Sync scenarios share."""

import contextlib
import sys
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from durable_streams_client.postgres.metrics import PREFIX
from tests.support.postgres import Database
from tests.support.server_process import LOOPBACK, Process, clean_environment, free_ports, peak_resident_mb, wait_until

SLOT = "benchmark"
"""The name of the connector's slot and publication."""
_POLL_INTERVAL_S = 0.05


class Result(NamedTuple):
    """One line of the report."""

    name: str
    value: float
    goal: str = ""
    is_met: bool = True

    @classmethod
    def at_least(cls, name: str, value: float, minimum: float) -> Result:
        return cls(name, value, f">= {minimum:,.0f}", value >= minimum)

    @classmethod
    def below(cls, name: str, value: float, limit: float) -> Result:
        return cls(name, value, f"< {limit:,.0f}", value < limit)


class Connector:
    """A ``postgres sync`` process with a fixed configuration. It can be started repeatedly."""

    def __init__(self, database: Database, target: str, folder: Path, config: str) -> None:
        """Prepare the process. ``config`` is the text of its config file, without the DSN and the slot."""
        self._database = database
        self._folder = folder
        self._ops = f"{LOOPBACK}:{free_ports(1)[0]}"
        (folder / "connector.toml").write_text(config)
        self._command = [sys.executable, "-m", "durable_streams_client.cli", "postgres", "sync", f"--slot={SLOT}"]
        self._command += ["--config=connector.toml", f"--dsn={database.dsn}", f"--target={target}"]
        self._command += [f"--ops={self._ops}"]
        self.process: Process

    def start(self) -> None:
        """Start a process without waiting for it."""
        self.process = Process(self._command, clean_environment(), self._folder, self._folder / "connector.log")

    def read_peak_memory_mb(self) -> float:
        """Return the peak resident size of the current process."""
        return peak_resident_mb(self.process.pid) * 2**20 / 1e6

    def read_metric(self, name: str) -> float:
        """Return the value of a metric, or 0 if the process does not serve metrics yet."""
        with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{self._ops}/metrics") as response:
            lines = response.read().decode().splitlines()
            return next(float(line.split()[-1]) for line in lines if line.startswith(f"{PREFIX}{name}{{"))
        return 0

    def wait_for_metric(self, name: str, minimum: float) -> None:
        """Wait until a metric has reached a value."""

        def has_reached() -> bool:
            time.sleep(_POLL_INTERVAL_S)  # Each request takes CPU time from the connector.
            return self.read_metric(name) >= minimum

        self._wait_until(has_reached, f"{name} did not reach {minimum}")

    def wait_for_slot(self, condition: str) -> None:
        """Wait until the slot's row in ``pg_replication_slots`` satisfies an SQL condition."""
        query = f"SELECT FROM pg_replication_slots WHERE slot_name = '{SLOT}' AND {condition}"
        with self._database.connect() as connection:
            self._wait_until(lambda: connection.execute(query).rowcount > 0, f"the slot does not satisfy: {condition}")

    def wait_for_confirmation(self) -> None:
        """Wait until the connector has confirmed every transaction that has committed."""
        self.wait_for_slot(f"confirmed_flush_lsn >= '{self._database.value('SELECT pg_current_wal_flush_lsn()')}'")

    def _wait_until(self, condition: Callable[[], bool], message: str) -> None:
        def check() -> bool:
            if not self.process.running:
                raise RuntimeError(f"the connector has exited:\n{self.process.stderr}")
            return condition()

        wait_until(check, lambda: f"{message}:\n{self.process.stderr}")
