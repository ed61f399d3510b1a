"""The harness for one disk fault: it runs a node on a new data directory, applies load, and checks the data."""

import asyncio
import random
import re
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from tests.robustness.crash.rounds import WORKERS, CrashTest
from tests.robustness.crash.workload import Worker
from tests.robustness.power_loss.rounds import JournaledServer
from tests.robustness.power_loss.shim import Shim
from tests.support.raw_http import Connection, RequestError
from tests.support.server_process import ROOT, NotReadyError, Process, Server

EXIT_TIMEOUT_S: Final = 40.0
"""Time in seconds within which a failed node must exit."""
LOAD_TIMEOUT_S: Final = 60.0
UNLIMITED: Final = 1 << 60
MIN_ACKED_OPS: Final = 10
"""Minimum number of acknowledged operations for a check to be meaningful."""


class ViolationError(AssertionError):
    """The node violated one of its guarantees."""


class FaultServer(JournaledServer):
    """A node that runs under the shim, with small memtables so that a short load creates many files."""

    def __init__(self, folder: Path, *, journal: bool = False, flush_bytes: int = 64 << 10) -> None:
        Server.__init__(self, folder)
        self.sources = ROOT
        self.shim = Shim(folder / "disk", folder / "aside", journal=journal)
        self.sizes = flush_bytes, 1 << 20

    @property
    def data_dir(self) -> Path:
        return self.shim.root / "data"


class SmallDiskServer(Server):
    """A node on a small file system, with a correspondingly small disk reserve."""

    def environment(self) -> dict[str, str]:
        return super().environment() | {"DURABLE_STREAMS_DISK_RESERVE": "8MiB"}


class FaultHarness(CrashTest):
    """A crash test driver whose steps (start, load, check) are called individually by a fault injector."""

    def __init__(self, server: Server, data_dir: Path, seed: str) -> None:
        super().__init__(server, seed)
        self.data_dir = data_dir
        self.rng = random.Random(f"fault/{seed}")
        self._loads = 0
        self._stderr_offset = 0

    # ------------------------------------------------------------------------------------------------------- process

    @property
    def process(self) -> Process:
        assert self.server.process is not None
        return self.server.process

    def start(self) -> None:
        """Start the node and require that it becomes ready."""
        self._read_new_stderr()
        try:
            self.server.start()
        except NotReadyError as error:
            raise ViolationError(f"node failed to start: {error}") from error

    def try_start(self) -> str:
        """Start the node. Return an empty string if it becomes ready, or its error line if it exits with code 1."""
        self._read_new_stderr()
        process = self.server.launch()
        try:
            process.wait_ready()
        except NotReadyError:
            return self.wait_for_error()
        return ""

    def wait_for_error(self) -> str:
        """Wait for the node to exit and return its error line.

        Raises:
            ViolationError: The exit code is not 1, or stderr does not end with a single error line that has a next
                step.
        """
        code = self.process.wait(EXIT_TIMEOUT_S)
        text = self._read_new_stderr()
        if code != 1:
            raise ViolationError(f"node exited with code {code}: {text[-1500:]}")
        lines = [line for line in text.splitlines() if line.startswith("durable-streams: error: ")]
        if len(lines) != 1 or text.rstrip().splitlines()[-1] != lines[0]:
            raise ViolationError(f"stderr does not end with a single error line: {text[-1500:]}")
        if "Next step: " not in lines[0]:
            raise ViolationError(f"error has no next step: {lines[0]}")
        return lines[0]

    def _read_new_stderr(self) -> str:
        """Return the stderr output since the last call."""
        log = self.server.folder / "stderr.log"
        text = log.read_text(errors="replace")[self._stderr_offset :] if log.exists() else ""
        self._stderr_offset += len(text)
        return text

    def close(self) -> None:
        """Kill the node if it is still running."""
        if self._is_running():
            self.server.kill()

    # ---------------------------------------------------------------------------------------------------------- load

    def run_load(
        self,
        responses: int,
        on_stop: Callable[[], None] | None = None,
        concurrent: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Run the workload until enough responses have arrived or the node exits.

        Args:
            responses: Number of responses after which the workers stop.
            on_stop: Called when the workers are stopped, for example ``server.kill``. If None, requests in flight
                complete.
            concurrent: Runs concurrently with the workload. The workers stop when it returns.
        """
        asyncio.run(self._run_workers(responses, on_stop, concurrent))

    async def _run_workers(
        self, responses: int, on_stop: Callable[[], None] | None, concurrent: Callable[[], Awaitable[None]] | None
    ) -> None:
        stopped = asyncio.Event()
        count = 0

        def stop() -> None:
            if not stopped.is_set():
                stopped.set()
                if on_stop is not None:
                    on_stop()

        def on_response() -> None:
            nonlocal count
            count += 1
            if count == responses:
                asyncio.get_running_loop().call_later(self.rng.uniform(0.0, 0.01), stop)

        seed = f"{self.seed}/{self._loads}"
        self._loads += 1
        workers = [Worker(i, seed, self._address, self.history, self.pool) for i in range(WORKERS)]
        async with asyncio.timeout(LOAD_TIMEOUT_S):
            all_done = asyncio.gather(*(worker.run(stopped, on_response) for worker in workers))
            if concurrent is not None:
                await concurrent()
                stop()
            await all_done
        errors = [worker.connection_error for worker in workers if worker.connection_error]
        if errors and self._is_running():
            await asyncio.to_thread(
                self.process.wait, EXIT_TIMEOUT_S
            )  # The node closes its connections before it exits.
        self.report.violations += [violation for worker in workers for violation in worker.violations]

    # --------------------------------------------------------------------------------------------------------- check

    def check(self, *, retry_batches: bool = True) -> None:
        """Read every stream and check it against the history.

        With ``retry_batches``, also retry each producer's last batch, as ``CrashTest`` does.
        """
        if self._count_acknowledged().total() < MIN_ACKED_OPS:
            raise ViolationError("too few acknowledged operations for a meaningful check")
        paths = {op.path for op in self.history.ops}
        asyncio.run(self._check(paths, retry_batches=retry_batches))
        if self.report.violations:
            raise ViolationError("; ".join(self.report.violations[:5]))

    def check_until_exit(self) -> bool:
        """Read every stream, and return whether all were readable. Data read before the node exits must be correct."""
        return asyncio.run(self._read_until_exit())

    async def _read_until_exit(self) -> bool:
        paths = sorted({op.path for op in self.history.ops if op.outcome != "rejected"})
        reads = {}
        connection = Connection(*self._address)
        try:
            for path in paths:
                read = await self._read_stream(connection, path)
                if read.status == 503:
                    return False
                reads[path] = read
        except RequestError:
            return False
        finally:
            connection.close()
            self._verify(reads)
        return True

    def verify_recovery(self) -> None:
        """Check the data, write more, kill and restart the node, and check again."""
        self.check()
        self.run_load(self.rng.randint(30, 120), self.server.kill)
        self.start()
        self.check()


def require_mention(text: str, *names: str) -> None:
    """Require that ``text`` mentions at least one of the file names."""
    if not any(re.search(rf"\b{re.escape(name)}\b", text) for name in names):
        raise ViolationError(f"error mentions none of {names}: {text}")
