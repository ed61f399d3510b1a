"""The fault kinds: what each injects, how fast the cluster must recover, and which environment it needs.

To add a kind, write a function that takes a ``Scene`` and register it here.
"""

import dataclasses
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from tests.robustness.chaos import churn, corruption, host_faults, partitions, processes, transfers
from tests.robustness.chaos.context import Scene
from tests.robustness.chaos.environments import Builds, Changing, Clocks, Disks, Growing, Networks, Power, World

Inject = Callable[[Scene], Awaitable[None]]


@dataclasses.dataclass(frozen=True)
class Kind:
    """The configuration and the bounds of one fault kind."""

    inject: Mapping[Inject, int]
    """Injection functions and their relative weights."""
    bound_s: float
    """Maximum time from a fault until an append that was sent after it is acknowledged."""
    world: type[World] = World
    changes: int | None = None
    """Maximum number of leader changes per fault, or None for no limit."""
    headers: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Extra headers for creating the streams."""
    bulk_bytes: int = 0
    """Size of an additional, idle stream that makes snapshot transfers take longer."""
    producers: int = 16
    """Number of producers. Each has one append in flight, so the rate is this number divided by the latency."""
    kept: bool = False
    """Whether a supervisor restarts nodes that exit."""
    calm: bool = False
    """Whether clients must not notice: no append fails or exceeds twice ``bound_s``, and no live read breaks."""


PARTITION: Final[Mapping[Inject, int]] = {
    partitions.isolate_leader: 2,
    partitions.isolate_leader_for_long: 1,
    partitions.isolate_other: 2,
    partitions.deafen: 2,
    partitions.mute: 2,
}
KINDS: Final[Mapping[str, Kind]] = {
    "kill": Kind({processes.kill_leader: 6, processes.kill_one: 2, processes.kill_all: 1}, 20.0),
    "kill-leader": Kind({processes.kill_leader: 1}, 5.0),
    "pause": Kind({processes.pause_leader: 3, processes.pause_other: 1}, 5.0),
    "term": Kind({processes.term_leader: 3, processes.term_other: 1}, 0.5, changes=1, calm=True),
    "term-leader": Kind({processes.term_leader: 1}, 0.5, changes=1, calm=True),
    "upgrade": Kind({processes.change_build: 1}, 0.5, Builds, changes=1, calm=True),
    "partition": Kind(PARTITION, 5.0, Networks),
    "isolate-other": Kind({partitions.isolate_other: 1}, 2.0, Networks, changes=0),
    "isolate-long": Kind({partitions.isolate_leader_for_long: 1}, 5.0, Networks),
    "cut-pair": Kind({partitions.cut_pair: 1}, 5.0, Networks, changes=1),
    "cut-pair-long": Kind({partitions.cut_pair_for_long: 1}, 5.0, Networks, changes=1),
    "loss": Kind({partitions.lose: 1}, 10.0, Networks),
    "slow-sync": Kind({host_faults.slow_sync_leader: 2, host_faults.slow_sync_other: 1}, 10.0, Disks),
    "failing-sync": Kind({host_faults.fail_sync_leader: 2, host_faults.fail_sync_other: 1}, 5.0, Disks),
    "power": Kind({host_faults.cut_power: 1}, 30.0, Power),
    "clock": Kind({host_faults.jump_clock: 1}, 2.0, Clocks, changes=0, headers={"stream-ttl": "3600"}),
    "wipe": Kind({churn.wipe: 1}, 10.0, Changing, bulk_bytes=8 << 20),
    "flip": Kind({corruption.flip: 1}, 5.0, corruption.Damaging, bulk_bytes=8 << 20, kept=True),
    "snapshot-kill": Kind({transfers.break_off: 1}, 10.0, Changing, bulk_bytes=24 << 20),
    "grow": Kind({churn.tour: 1}, 5.0, Growing, bulk_bytes=2 << 20, producers=96),
    "rolling": Kind({churn.replace_in_its_place: 1, churn.replace_by_another: 1}, 5.0, Changing, bulk_bytes=2 << 20),
}
ALL: Final = (
    *("kill", "pause", "term", "partition", "cut-pair", "loss", "slow-sync", "failing-sync", "power", "clock"),
    *("wipe", "flip", "snapshot-kill", "grow", "rolling", "upgrade"),
)
"""The kinds that ``--kind all`` runs. It omits kinds that are a subset of another."""
