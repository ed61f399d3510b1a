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

from tests.robustness.crash.rounds import WORKERS, CrashTest, Report
from tests.robustness.power_loss.crash_points import choose_crash_point, find_suspicious_points
from tests.robustness.power_loss.cut import Disk, LossStats, write_crash_image
from tests.robustness.power_loss.journal import DiskModel
from tests.robustness.power_loss.shim import ALL_CALLS, KILL, CallKind, Rule, Shim
from tests.support.raw_http import RequestError
from tests.support.server_process import ROOT, NotReadyError, Server

FLUSH_BYTES: Final = (16 << 10, 64 << 10, 256 << 10, 2 << 20, 64 << 20)
RETAINED_LOG_BYTES: Final = (64 << 10, 1 << 20, 16 << 20)
KILL_FILE_PATTERNS: Final = ("*/MANIFEST-*", "*.sst", "*/CURRENT", "*.dbtmp", "*/synced-batch", "*/db", "*.log")
"""Patterns of the files whose system calls can trigger the kill."""
KILL_EVENTS: Final = (
    (CallKind.CREATE, "*.log"),
    (CallKind.CREATE, "*.log"),
    (CallKind.UNLINK, "*.log"),
    (CallKind.WRITE, "*/synced-batch"),
    (CallKind.WRITE, "*/MANIFEST-*"),
    (CallKind.CREATE, "*.sst"),
)
"""Events that can precede the kill: the creation or deletion of a WAL, and the other steps of a memtable flush."""
PROBES: Final = 4
"""Number of extra outcomes of each power cut that are opened and discarded. The same number is tested at random
earlier crash points, and at each of up to three suspicious points.
"""


class JournaledServer(Server):
    """A node that runs under the journaling shim.

    The data directory is a subdirectory of the watched root, so that its creation is journaled too.
    """

    def __init__(self, folder: Path, sources: Path = ROOT) -> None:
        """Create the server. ``sources`` holds the packages to run: this repository, or a mutated copy of it."""
        super().__init__(folder)
        self.sources = sources
        self.shim = Shim(folder / "disk", folder / "aside", journal=True)
        self.sizes = FLUSH_BYTES[-1], RETAINED_LOG_BYTES[-1]

    def command(self) -> list[str]:
        args = super().command()
        args[args.index("durable_streams_client.cli")] = "tests.robustness.power_loss.node"
        args[args.index("serve") : args.index("serve")] = map(str, self.sizes)
        args[args.index("--data-dir") + 1] = str(self.shim.root / "data")
        return args

    def environment(self) -> dict[str, str]:
        roots = [str(self.sources / part) for part in ("cluster", "client", "proto")]
        return super().environment() | self.shim.environment() | {"PYTHONPATH": os.pathsep.join([*roots, str(ROOT)])}


class PowerLossTest(CrashTest):
    """A crash test in which nearly every kill is followed by a power cut."""

    def __init__(self, server: JournaledServer, seed: str) -> None:
        super().__init__(server, seed)
        self.loss = LossStats()
        self.cuts = 0
        self.probes = 0
        self.suspicious = 0
        self.kills: dict[str, int] = {}
        self._journaled = server
        self._disk = Disk(server.shim)
        self._rng = random.Random(f"power/{seed}")
        self._trigger = ""
        self._kill_reason = ""
        self._kill_rule: int | None = None
        self._round_loss = LossStats()

    def run_all(self, rounds: int, log: Callable[[str], None] = print) -> Report:
        """Call ``run``, and record a server failure during a check as a violation."""
        try:
            self.run(rounds, log)
        except RequestError as error:
            self.report.violations.append(f"server exited or timed out during the check: {error}")
        finally:
            if self._is_running():
                self.server.kill()
        return self.report

    def _first_start(self) -> None:
        self._start()

    def _round_details(self) -> str:
        return f"; killed {self._kill_reason}; {self._round_loss}"

    def _is_exit_expected(self) -> bool:
        """Return whether the armed rule killed the server."""
        assert self.server.process is not None
        return bool(self._trigger) and self.server.process.wait() == -9

    async def _run_load(self, round_number: int) -> None:
        self._round_loss = LossStats()
        self._arm_kill_rule()
        await super()._run_load(round_number)
        # If the armed rule never fired, the driver killed the server after the target number of responses.
        hit = self._kill_rule is not None and self._journaled.shim.counts(self._kill_rule)[1] > 0
        self._journaled.shim.clear()
        self._kill_reason = self._trigger if hit else "at a random time"
        kind = self._kill_reason.partition(":")[0]
        self.kills[kind] = self.kills.get(kind, 0) + 1

    def _arm_kill_rule(self) -> None:
        """Choose a shim rule that kills the server, the fsync delay, and the number of workers."""
        rng = self._rng
        shim = self._journaled.shim
        if rng.random() < 0.4:
            shim.add_rule(Rule({CallKind.SYNC}, "*.log", delay_ms=rng.uniform(0.5, 8.0)))
        self.workers = rng.choice([1, 2, 4, WORKERS, WORKERS])
        match rng.choice(["", "any call", "event", "sync", "sync", "file"]):
            case "any call":
                skip = int(10 ** rng.uniform(1.0, 3.5))
                self._kill_rule = shim.add_rule(Rule(ALL_CALLS, "*", error=KILL, skip=skip))
                self._trigger = f"at any call: {skip}"
            case "event":
                skip = rng.randint(0, 30)
                self._kill_rule = shim.add_rule(
                    Rule(ALL_CALLS, "*", error=KILL, skip=skip, after=self._add_event_rule())
                )
                self._trigger += f" + {skip} calls"
            case "sync":
                # Other threads write during the delayed fsync, so two WALs may have unsynced data.
                skip = rng.choice([0, 0, 1, 2])
                delay_ms = rng.choice([0.0, rng.uniform(0.0, 12.0)])
                rule = Rule(
                    {CallKind.SYNC}, "*.log", error=KILL, skip=skip, delay_ms=delay_ms, after=self._add_event_rule()
                )
                self._kill_rule = shim.add_rule(rule)
                self._trigger += f" + {skip} syncs of WALs + {delay_ms:.1f} ms"
            case "file":
                pattern = rng.choice(KILL_FILE_PATTERNS)
                skip = rng.randint(0, 20)
                self._kill_rule = shim.add_rule(Rule(ALL_CALLS, pattern, error=KILL, skip=skip))
                self._trigger = f"at a file: {pattern} {skip}"
            case _:
                self._trigger = ""
                self._kill_rule = None

    def _add_event_rule(self) -> int:
        """Add a rule that has no effect but fires on a random event, and return its index."""
        kind, pattern = self._rng.choice(KILL_EVENTS)
        number = self._rng.randint(0, 8)
        self._trigger = f"after an event: {kind.name.lower()} of {pattern} number {number + 1}"
        return self._journaled.shim.add_rule(Rule({kind}, pattern, skip=number, times=1))

    def _restart(self) -> None:
        if self._is_running():
            self.server.kill()
        self._lose_power()
        if not self.report.violations:
            self._start()

    def _start(self) -> None:
        """Start the server. Each attempt has a 30% chance of being killed at a random call or time."""
        while self._rng.random() < 0.3:
            self._choose_sizes()
            if self._rng.random() < 0.7:
                self._journaled.shim.add_rule(Rule(ALL_CALLS, "*", error=KILL, skip=self._rng.randint(0, 120)))
            process = self.server.launch()
            process.kill_after(self._rng.uniform(0.2, 1.0))
            self._journaled.shim.clear()
            self.report.restarts += 1
            if (code := process.wait()) != -9:
                self._record_failure(f"exited with code {code} during startup", process.stderr)
                return
            self._lose_power()
            if self.report.violations:
                return
        self._choose_sizes()
        self.report.restarts += 1
        try:
            self.server.start()
        except NotReadyError as error:
            self._record_failure("failed to start", str(error))

    def _record_failure(self, failure: str, errors: str) -> None:
        self.report.violations.append(f"node {failure} after a power cut: {errors[-3000:]}")

    def _choose_sizes(self) -> None:
        self._journaled.sizes = self._rng.choice(FLUSH_BYTES), self._rng.choice(RETAINED_LOG_BYTES)

    def _lose_power(self) -> None:
        """Cut the power, except in 10% of the cases, in which only the process crashes."""
        if self._rng.random() < 0.1:
            self._disk.resolve_pending()
            return
        model = self._disk.build_model()
        self._probe(model)
        loss = self._disk.cut(self._rng, model=model)
        self._round_loss.add(loss)
        self.loss.add(loss)
        self.cuts += 1

    def _probe(self, model: DiskModel) -> None:
        """Check that the store opens after other outcomes of this power cut, and after earlier crash points."""
        rng = self._rng
        cases: list[tuple[str, int | None]] = [("now", None)] * PROBES
        if model.records:
            suspicious_points = find_suspicious_points(model)
            self.suspicious += len(suspicious_points)
            cases += [choose_crash_point(model, rng) for _ in range(PROBES)]
            for position in rng.sample(suspicious_points, min(3, len(suspicious_points))):
                cases += [("suspicious", position)] * PROBES
        images = []
        names = []
        for number, (kind, position) in enumerate(cases):
            images.append(self._journaled.folder / f"image-{number}")
            names.append(f"image-{number} ({kind}, {position})")
            write_crash_image(model if position is None else model.at(position), images[-1], rng, link=False)
        command = [
            sys.executable,
            "-m",
            "tests.robustness.power_loss.probe",
            *(str(image / "data") for image in images),
        ]
        environment = self._journaled.environment() | {"LD_PRELOAD": ""}
        process = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        results = [json.loads(line) for line in process.stdout.splitlines()]
        if len(results) != len(images):
            self._record_failure("probe crashed", process.stderr)
        self.probes += len(results)
        for name, result in zip(names, results, strict=False):
            if "error" in result:
                self._record_failure("failed to open its store", f"{name}: {result['error']}")
        if not self.report.violations:
            for image in images:
                shutil.rmtree(image)
