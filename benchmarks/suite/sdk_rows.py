"""The rows that compare the SDK's three interfaces with nats-py on JetStream. Both systems have three replicas."""

import functools
import uuid
from collections.abc import Iterator

from benchmarks.loadgen.sdk_workloads import CLIENTS, Load, run_load
from benchmarks.suite.append_rows import PRODUCER_WINDOW
from benchmarks.suite.cases import Bound, Measurement, Row, Target
from benchmarks.suite.testbed import Testbed

PEER = "jetstream"
WRITERS = 128
STORED_MESSAGES = 200_000
REQUIRED_RATIOS = {"acknowledged": 0.8, "delivered": 1.0}
"""The required rate of the asyncio API over gRPC, relative to the peer's."""
GOAL_RATIO = 2.0
REDIS = "redis-replicated"
BACKLOGS = {(1, 1): 1_000, (40, 1): 8_000, (1, 1000): 100_000, (40, 1000): 100_000}
"""The number of messages in a worker's backlog, by the number of its streams and its batch size."""


def _find_targets(testbed: Testbed, name: str) -> list[str]:
    if name == PEER:
        return testbed.jetstream
    if name == REDIS:
        return list(testbed.replicated_redis.backend_targets)
    if name == "sdk-http":
        return [testbed.server("cluster").server.url]
    return testbed.cluster.targets


def sdk(testbed: Testbed) -> Iterator[Row]:
    """Yield each client's message rate and CPU time per message, for each workload."""
    writers = testbed.scaled(WRITERS)
    stored = testbed.scaled(STORED_MESSAGES)

    def run(name: str, workload: str, prefix: str) -> Measurement:
        load = Load(workload, prefix, testbed.settings.seconds, writers, PRODUCER_WINDOW, stored)
        return run_load(name, _find_targets(testbed, name), load)

    @functools.cache
    def fill_once(name: str) -> str:
        run(name, "fill", "replay")
        return "replay"

    def measure(name: str, workload: str) -> Measurement:
        if workload == "replay":
            # The SDK's interfaces read the same stream, so that its batches have the same sizes for all of them.
            return run(name, workload, fill_once(PEER if name == PEER else "sdk-grpc"))
        return run(name, workload, uuid.uuid4().hex)

    titles = {
        "acknowledged": f"{writers} writers that wait for each append",
        "delivered": f"{writers} writers with a live reader each",
        "pipelined": f"One producer with {PRODUCER_WINDOW:,} messages in flight",
        "replay": f"Replay of {stored:,} messages",
    }
    for workload, title in titles.items():
        names = [name for name in CLIENTS if name != REDIS or workload == "acknowledged"]
        trials = testbed.trials(names, functools.partial(measure, workload=workload))
        targets = []
        if workload in REQUIRED_RATIOS:
            targets.append(Target(Bound(REQUIRED_RATIOS[workload], PEER), Bound(GOAL_RATIO, PEER), system="sdk-grpc"))
        yield Row(f"sdk, {workload}", title, "messages/s", trials, targets, baseline=PEER)


def worker(testbed: Testbed) -> Iterator[Row]:
    """Yield the rate at which a subscription worker and a pull consumer process and acknowledge a backlog."""

    def measure(name: str, streams: int, batch_size: int) -> Measurement:
        stored = testbed.scaled(BACKLOGS[streams, batch_size])
        load = Load("worker", uuid.uuid4().hex, testbed.settings.seconds, streams, PRODUCER_WINDOW, stored, batch_size)
        return run_load(name, _find_targets(testbed, name), load)

    for streams, batch_size in BACKLOGS:
        source = "one stream" if streams == 1 else f"{streams} streams"
        targets = []
        if batch_size > 1:
            source += f", in batches of {batch_size:,}"
            targets.append(Target(Bound(GOAL_RATIO, PEER), system="sdk-grpc"))
        trials = testbed.trials(["sdk-grpc", PEER], functools.partial(measure, streams=streams, batch_size=batch_size))
        title = f"A worker with a backlog in {source}"
        yield Row(f"worker, {source}", title, "messages/s", trials, targets, baseline=PEER)
