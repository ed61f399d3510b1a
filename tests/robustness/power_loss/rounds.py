"""Rounds of load, SIGKILL at a chosen or random moment, power cut, restart and check, on one data directory."""

import json
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tests.robustness.crash.rounds import WORKERS, Report, Rounds
from tests.robustness.crash.wire import BrokenError
from tests.robustness.power_loss.crash_points import choose, suspicious
from tests.robustness.power_loss.cut import Disk, Loss, leave
from tests.robustness.power_loss.journal import Model
from tests.robustness.power_loss.shim import ANY, KILL, Kind, Rule, Shim
from tests.support.server_process import ROOT, NotReadyError, Server

FLUSH_BYTES: Final = (16 << 10, 64 << 10, 256 << 10, 2 << 20, 64 << 20)
KEPT_LOG_BYTES: Final = (64 << 10, 1 << 20, 16 << 20)
FILES: Final = ("*/MANIFEST-*", "*.sst", "*/CURRENT", "*.dbtmp", "*/synced-batch", "*/db", "*.log")
"""Patterns of the files whose system calls can trigger the kill."""
EVENTS: Final = (
    (Kind.CREATE, "*.log"),
    (Kind.CREATE, "*.log"),
    (Kind.UNLINK, "*.log"),
    (Kind.WRITE, "*/synced-batch"),
    (Kind.WRITE, "*/MANIFEST-*"),
    (Kind.CREATE, "*.sst"),
)
"""Events that can precede the kill: the creation or deletion of a WAL, and the other steps of a memtable flush."""
PROBES: Final = 4
"""Number of extra outcomes of each power cut that are opened and discarded. The same number is tested at random
earlier crash points, and at each of up to three suspicious points.
"""


class PowerServer(Server):
    """A node that runs under the journaling shim.

    The data directory is a subdirectory of the watched root, so that its creation is journaled too.
    """

    def __init__(self, folder: Path, sources: Path = ROOT) -> None:
        """Create the server. ``sources`` holds the packages to run: this repository, or a mutated copy of it."""
        super().__init__(folder)
        self.sources = sources
        self.shim = Shim(folder / "disk", folder / "aside", journal=True)
        self.sizes = FLUSH_BYTES[-1], KEPT_LOG_BYTES[-1]

    def command(self) -> list[str]:
        words = super().command()
        words[words.index("durable_streams_client.cli")] = "tests.robustness.power_loss.node"
        words[words.index("serve") : words.index("serve")] = map(str, self.sizes)
        words[words.index("--data-dir") + 1] = str(self.shim.root / "data")
        return words

    def environment(self) -> dict[str, str]:
        roots = [str(self.sources / part) for part in ("cluster", "client", "proto")]
        return super().environment() | self.shim.environment() | {"PYTHONPATH": os.pathsep.join([*roots, str(ROOT)])}


class PowerRounds(Rounds):
    """A crash test in which nearly every kill is followed by a power cut."""

    def __init__(self, server: PowerServer, seed: str) -> None:
        super().__init__(server, seed)
        self.loss = Loss()
        self.cuts = 0
        self.probes = 0
        self.suspicious = 0
        self.kills: dict[str, int] = {}
        self._power = server
        self._disk = Disk(server.shim)
        self._chance = random.Random(f"power/{seed}")
        self._armed, self._how = "", ""
        self._rule: int | None = None
        self._last = Loss()

    def run_all(self, rounds: int, say: Callable[[str], None] = print) -> Report:
        """Call ``run``, and record a server failure during a check as a violation."""
        try:
            self.run(rounds, say)
        except BrokenError as error:
            self.report.wrong.append(f"server exited or timed out during the check: {error}")
        finally:
            if self._running():
                self.server.kill()
        return self.report

    def _begin(self) -> None:
        self._start()

    def _remark(self) -> str:
        return f"; killed {self._how}; {self._last}"

    def _ended(self) -> bool:
        """Return whether the armed rule killed the server."""
        assert self.server.process is not None
        return bool(self._armed) and self.server.process.wait() == -9

    async def _load(self, number: int) -> None:
        self._last = Loss()
        self._arm()
        await super()._load(number)
        # If the armed rule never fired, the driver killed the server after the target number of responses.
        hit = self._rule is not None and self._power.shim.counts(self._rule)[1] > 0
        self._power.shim.clear()
        self._how = self._armed if hit else "at a random time"
        kind = self._how.partition(":")[0]
        self.kills[kind] = self.kills.get(kind, 0) + 1

    def _arm(self) -> None:
        """Choose a shim rule that kills the server, the fsync delay, and the number of workers."""
        chance, shim = self._chance, self._power.shim
        if chance.random() < 0.4:
            shim.rule(Rule({Kind.SYNC}, "*.log", delay_ms=chance.uniform(0.5, 8.0)))
        self.workers = chance.choice([1, 2, 4, WORKERS, WORKERS])
        match chance.choice(["", "any call", "event", "sync", "sync", "file"]):
            case "any call":
                skip = int(10 ** chance.uniform(1.0, 3.5))
                self._rule = shim.rule(Rule(ANY, "*", error=KILL, skip=skip))
                self._armed = f"at any call: {skip}"
            case "event":
                skip = chance.randint(0, 30)
                self._rule = shim.rule(Rule(ANY, "*", error=KILL, skip=skip, after=self._event()))
                self._armed += f" + {skip} calls"
            case "sync":
                # Other threads write during the delayed fsync, so two WALs may have unsynced data.
                skip, slow = chance.choice([0, 0, 1, 2]), chance.choice([0.0, chance.uniform(0.0, 12.0)])
                rule = Rule({Kind.SYNC}, "*.log", error=KILL, skip=skip, delay_ms=slow, after=self._event())
                self._rule = shim.rule(rule)
                self._armed += f" + {skip} syncs of WALs + {slow:.1f} ms"
            case "file":
                pattern, skip = chance.choice(FILES), chance.randint(0, 20)
                self._rule = shim.rule(Rule(ANY, pattern, error=KILL, skip=skip))
                self._armed = f"at a file: {pattern} {skip}"
            case _:
                self._armed, self._rule = "", None

    def _event(self) -> int:
        """Add a rule that has no effect but fires on a random event, and return its index."""
        kind, pattern = self._chance.choice(EVENTS)
        number = self._chance.randint(0, 8)
        self._armed = f"after an event: {kind.name.lower()} of {pattern} number {number + 1}"
        return self._power.shim.rule(Rule({kind}, pattern, skip=number, times=1))

    def _restart(self) -> None:
        if self._running():
            self.server.kill()
        self._lose_power()
        if not self.report.wrong:
            self._start()

    def _start(self) -> None:
        """Start the server. Each attempt has a 30% chance of being killed at a random call or time."""
        while self._chance.random() < 0.3:
            self._choose_sizes()
            if self._chance.random() < 0.7:
                self._power.shim.rule(Rule(ANY, "*", error=KILL, skip=self._chance.randint(0, 120)))
            process = self.server.launch()
            process.kill_after(self._chance.uniform(0.2, 1.0))
            self._power.shim.clear()
            self.report.restarts += 1
            if (code := process.wait()) != -9:
                self._refused(f"exited with code {code} during startup", process.errors)
                return
            self._lose_power()
            if self.report.wrong:
                return
        self._choose_sizes()
        self.report.restarts += 1
        try:
            self.server.start()
        except NotReadyError as error:
            self._refused("failed to start", str(error))

    def _refused(self, what: str, errors: str) -> None:
        self.report.wrong.append(f"node {what} after a power cut: {errors[-3000:]}")

    def _choose_sizes(self) -> None:
        self._power.sizes = self._chance.choice(FLUSH_BYTES), self._chance.choice(KEPT_LOG_BYTES)

    def _lose_power(self) -> None:
        """Cut the power, except in 10% of the cases, in which only the process crashes."""
        if self._chance.random() < 0.1:
            self._disk.settle()
            return
        model = self._disk.model()
        self._probe(model)
        loss = self._disk.cut(self._chance, model=model)
        self._last.add(loss)
        self.loss.add(loss)
        self.cuts += 1

    def _probe(self, model: Model) -> None:
        """Check that the store opens after other outcomes of this power cut, and after earlier crash points."""
        chance = self._chance
        tried: list[tuple[str, int | None]] = [("now", None)] * PROBES
        if model.records:
            strange = suspicious(model)
            self.suspicious += len(strange)
            tried += [choose(model, chance) for _ in range(PROBES)]
            for moment in chance.sample(strange, min(3, len(strange))):
                tried += [("suspicious", moment)] * PROBES
        places, names = [], []
        for number, (kind, moment) in enumerate(tried):
            places.append(self._power.folder / f"image-{number}")
            names.append(f"image-{number} ({kind}, {moment})")
            leave(model if moment is None else model.at(moment), places[-1], chance, link=False)
        command = [
            sys.executable,
            "-m",
            "tests.robustness.power_loss.probe",
            *(str(place / "data") for place in places),
        ]
        environment = self._power.environment() | {"LD_PRELOAD": ""}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        answers = [json.loads(line) for line in done.stdout.splitlines()]
        if len(answers) != len(places):
            self._refused("probe crashed", done.stderr)
        self.probes += len(answers)
        for name, answer in zip(names, answers, strict=False):
            if "error" in answer:
                self._refused("failed to open its store", f"{name}: {answer['error']}")
        if not self.report.wrong:
            for place in places:
                shutil.rmtree(place)
