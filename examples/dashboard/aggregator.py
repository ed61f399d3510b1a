"""An aggregator that counts each device's readings exactly once.

A device's row holds its totals and the position up to which they were counted. One event writes both, so they agree
after any crash. The aggregator thus needs no shutdown procedure.
"""

import asyncio
import contextlib
import itertools
import math
import os
import sys
import time
from dataclasses import dataclass, replace

from durable_streams_client import START, Client, ProducerConfig, StreamData, StreamDeleted, StreamFailed
from durable_streams_client.errors import (
    DurableStreamError,
    ProducerFencedError,
    RetentionGoneError,
    StreamNotFoundError,
)
from durable_streams_client.state import Collection, StateSchema, StreamDB

TARGETS = os.environ.get("DURABLE_STREAMS_TARGET", "127.0.0.1:4438")
ACCEPTS_LOSS = os.environ.get("ACCEPT_LOSS") == "1"
RETRY_DELAY_S = 1
# If a write timed out in an outage, only the next reading would reveal the error, and a total would stay out of date.
PRODUCER_CONFIG = ProducerConfig(delivery_timeout_s=math.inf)
RECOVERY_HELP = f"""\
To continue without readings that were trimmed, stop the example and start it again with ACCEPT_LOSS=1.
To reset the example, run this command and then press Enter here:
  .venv/bin/durable-streams delete-prefix dashboard/ --yes --target {TARGETS}"""


@dataclass(frozen=True)
class Total:
    """The totals of one device's stream, up to ``position``."""

    path: str
    events: int = 0
    energy_wh: int = 0
    position: str = START


class Dashboard(StateSchema):
    """The schema of the stream that the aggregator writes."""

    totals = Collection("total", Total, key="path")
    writers: Collection[dict[str, object]] = Collection("writer", key="id")


def add_page(total: Total, event: StreamData) -> Total:
    """Return the row that also covers a page of readings."""
    readings = event.page.json()
    return Total(
        path=total.path,
        events=total.events + len(readings),
        energy_wh=total.energy_wh + sum(reading["energy_wh"] for reading in readings),
        position=event.position,
    )


async def aggregate(client: Client, epoch: int) -> None:
    """Take over the rows and keep them up to date. Return if they must be loaded again."""
    stream = client.stream("dashboard/totals", content_type="application/json")
    await stream.create(metadata={"compact-state": True})
    async with stream.producer("aggregator", epoch=epoch, config=PRODUCER_CONFIG) as producer:
        # The first write fences older instances. It must precede the load, so that no row changes after it was loaded.
        await producer.append(Dashboard.writers.upsert({"id": "aggregator", "epoch": epoch}))
        await producer.flush()
        async with StreamDB(stream, Dashboard) as db:
            totals = dict(db[Dashboard.totals])

        positions = {path: total.position for path, total in totals.items()}
        async with contextlib.aclosing(client.follow_prefix("dashboard/devices/", positions=positions)) as events:
            async for event in events:
                match event:
                    case StreamData(path) | StreamDeleted(path) | StreamFailed(path) if ".dead-letters/" in path:
                        pass  # A subscription stores its failed messages under the same prefix.
                    case StreamData(path):
                        totals[path] = add_page(totals.get(path, Total(path)), event)
                        await producer.append(Dashboard.totals.upsert(totals[path]))
                    case StreamDeleted(path):
                        totals.pop(path, None)
                        await producer.append(Dashboard.totals.delete(path))
                    case StreamFailed(path, RetentionGoneError()) if ACCEPTS_LOSS:
                        print(f"aggregator: skipping the trimmed readings of {path}", file=sys.stderr)
                        # START would also accept every later loss, until the device sends another reading.
                        head = await client.stream(path).head()
                        total = replace(totals.get(path, Total(path)), position=head.first_offset)
                        await producer.append(Dashboard.totals.upsert(total))
                        return
                    case StreamFailed(path, error):
                        raise SystemExit(f"aggregator: stopping, because {path} failed: {error}\n{RECOVERY_HELP}")
                    case _:
                        pass


async def main() -> None:
    # Epochs count from the start time in milliseconds, so the retries of this instance never overtake a newer one.
    first_epoch = time.time_ns() // 1_000_000
    async with Client(TARGETS) as client:
        for epoch in itertools.count(first_epoch):
            try:
                await aggregate(client, epoch)
            except ProducerFencedError:
                raise SystemExit("aggregator: stopping, because a newer instance has taken over") from None
            except StreamNotFoundError:
                print("aggregator: starting again, because the totals were deleted", file=sys.stderr)
            except DurableStreamError as error:
                if not (error.retryable or error.maybe_applied):
                    raise
                print(f"aggregator: reloading the rows after an error: {error}", file=sys.stderr)
            await asyncio.sleep(RETRY_DELAY_S)


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())
