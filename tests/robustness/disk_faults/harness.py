"""The harness for one disk fault: it runs a node on a new data directory, applies load, and checks the data."""

import asyncio
import random
import re
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from tests.robustness.crash.rounds import WORKERS, Rounds
from tests.robustness.crash.wire import BrokenError, Connection
from tests.robustness.crash.workload import Worker
from tests.robustness.power_loss.rounds import PowerServer
from tests.robustness.power_loss.shim import Shim
from tests.support.server_process import ROOT, NotReadyError, Process, Server

END_LIMIT: Final = 40.0
"""Time in seconds within which a failed node must exit."""
LOAD_LIMIT: Final = 60.0
NEVER: Final = 1 << 60
ENOUGH: Final = 10
"""Minimum number of acknowledged operations for a check to be meaningful."""


class ContradictionError(AssertionError):
    """The node violated one of its guarantees."""


class FaultServer(PowerServer):
    """A node that runs under the shim, with small memtables so that a short load creates many files."""

    def __init__(self, folder: Path, *, journal: bool = False, flush_bytes: int = 64 << 10) -> None:
        Server.__init__(self, folder)
        self.sources = ROOT
        self.shim = Shim(folder / "disk", folder / "aside", journal=journal)
        self.sizes = flush_bytes, 1 << 20

    @property
    def data(self) -> Path:
        return self.shim.root / "data"


class SmallDiskServer(Server):
    """A node on a small file system, with a correspondingly small disk reserve."""

    def environment(self) -> dict[str, str]:
        return super().environment() | {"DURABLE_STREAMS_DISK_RESERVE": "8MiB"}


class Life(Rounds):
    """A crash test driver whose steps (start, load, check) are called individually by a fault injector."""

    def __init__(self, server: Server, data: Path, seed: str) -> None:
        super().__init__(server, seed)
        self.data = data
        self.chance = random.Random(f"fault/{seed}")
        self._loads = 0
        self._said = 0

    # ------------------------------------------------------------------------------------------------------- process

    @property
    def process(self) -> Process:
        assert self.server.process is not None
        return self.server.process

    def begin(self) -> None:
        """Start the node and require that it becomes ready."""
        self._hear()
        try:
            self.server.start()
        except NotReadyError as error:
            raise ContradictionError(f"node failed to start: {error}") from error

    def launch(self) -> str:
        """Start the node. Return an empty string if it becomes ready, or its error line if it exits with code 1."""
        self._hear()
        process = self.server.launch()
        try:
            process.wait_ready()
        except NotReadyError:
            return self.last_words()
        return ""

    def last_words(self) -> str:
        """Wait for the node to exit and return its error line.

        Raises:
            ContradictionError: The exit code is not 1, or stderr does not end with a single error line that has a next
                step.
        """
        code = self.process.wait(END_LIMIT)
        text = self._hear()
        if code != 1:
            raise ContradictionError(f"node exited with code {code}: {text[-1500:]}")
        lines = [line for line in text.splitlines() if line.startswith("durable-streams: error: ")]
        if len(lines) != 1 or text.rstrip().splitlines()[-1] != lines[0]:
            raise ContradictionError(f"stderr does not end with a single error line: {text[-1500:]}")
        if "Next step: " not in lines[0]:
            raise ContradictionError(f"error has no next step: {lines[0]}")
        return lines[0]

    def _hear(self) -> str:
        """Return the stderr output since the last call."""
        log = self.server.folder / "stderr.log"
        text = log.read_text(errors="replace")[self._said :] if log.exists() else ""
        self._said += len(text)
        return text

    def end(self) -> None:
        """Kill the node if it is still running."""
        if self._running():
            self.server.kill()

    # ---------------------------------------------------------------------------------------------------------- load

    def load(
        self,
        answers: int,
        then: Callable[[], None] | None = None,
        meanwhile: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Run the workload until enough responses have arrived or the node exits.

        Args:
            answers: Number of responses after which the workers stop.
            then: Called when the workers are stopped, for example ``server.kill``. If None, requests in flight
                complete.
            meanwhile: Runs concurrently with the workload. The workers stop when it returns.
        """
        asyncio.run(self._work(answers, then, meanwhile))

    async def _work(
        self, answers: int, then: Callable[[], None] | None, meanwhile: Callable[[], Awaitable[None]] | None
    ) -> None:
        stopped, count = asyncio.Event(), 0

        def stop() -> None:
            if not stopped.is_set():
                stopped.set()
                if then is not None:
                    then()

        def answered() -> None:
            nonlocal count
            count += 1
            if count == answers:
                asyncio.get_running_loop().call_later(self.chance.uniform(0.0, 0.01), stop)

        seed = f"{self.seed}/{self._loads}"
        self._loads += 1
        workers = [Worker(each, seed, self._address, self.history, self.pool) for each in range(WORKERS)]
        async with asyncio.timeout(LOAD_LIMIT):
            working = asyncio.gather(*(worker.run(stopped, answered) for worker in workers))
            if meanwhile is not None:
                await meanwhile()
                stop()
            await working
        broken = [worker.broken for worker in workers if worker.broken]
        if broken and self._running():
            await asyncio.to_thread(self.process.wait, END_LIMIT)  # The node closes its connections before it exits.
        self.report.wrong += [wrong for worker in workers for wrong in worker.wrong]

    # --------------------------------------------------------------------------------------------------------- check

    def check(self, *, send_again: bool = True) -> None:
        """Read every stream and check it against the history.

        With ``send_again``, also retry each producer's last batch, as ``Rounds`` does.
        """
        if self._acknowledged().total() < ENOUGH:
            raise ContradictionError("too few acknowledged operations for a meaningful check")
        paths = {op.path for op in self.history.ops}
        asyncio.run(self._check(paths, send_again=send_again))
        if self.report.wrong:
            raise ContradictionError("; ".join(self.report.wrong[:5]))

    def check_until_it_ends(self) -> bool:
        """Read every stream, and return whether all were readable. Data read before the node exits must be correct."""
        return asyncio.run(self._read_until_it_ends())

    async def _read_until_it_ends(self) -> bool:
        paths = sorted({op.path for op in self.history.ops if op.outcome != "refused"})
        reads = {}
        connection = Connection(*self._address)
        try:
            for path in paths:
                read = await self._read(connection, path)
                if read.status == 503:
                    return False
                reads[path] = read
        except BrokenError:
            return False
        finally:
            connection.close()
            self._verify(reads)
        return True

    def go_on(self) -> None:
        """Check the data, write more, kill and restart the node, and check again."""
        self.check()
        self.load(self.chance.randint(30, 120), self.server.kill)
        self.begin()
        self.check()


def mentions(text: str, *names: str) -> None:
    """Require that ``text`` mentions at least one of the file names."""
    if not any(re.search(rf"\b{re.escape(name)}\b", text) for name in names):
        raise ContradictionError(f"error mentions none of {names}: {text}")
