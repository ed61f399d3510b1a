"""A client that creates, reads and deletes forks across shards."""

import asyncio
from collections.abc import Collection, Mapping, Sequence

from tests.robustness.chaos.monitor import Monitor
from tests.robustness.chaos.writers import (
    CONTENT_TYPE,
    PREFIX,
    RETRY_INTERVAL_S,
    RETRYABLE_STATUSES,
    Balancer,
    Writer,
    path_on,
)
from tests.support.history.records import Kind, Op, line
from tests.support.raw_http import IncompleteResponseError, NotSentError

TIMEOUT_S = 8.0
"""Timeout in seconds of one attempt. It exceeds the 5 s after which a fork of an unreachable source is aborted."""
ROUND_INTERVAL_S = 0.1
UNPIN_TIMEOUT_S = 90.0
"""Time in seconds until a pin without a fork must be gone. A delayed pin is removed by its audit, after a minute."""
GONE_STATUSES = {404, 410}
KINDS: Mapping[str, Kind] = {"PUT": "create", "POST": "append", "DELETE": "delete", "GET": "read", "HEAD": "read"}


class UnexpectedResponseError(Exception):
    """A response that the state of the stream rules out."""


class Forker(Writer):
    """A client that builds chains of two forks, each on another shard than its source.

    It sends every attempt to a random node, and records it as an operation of its own.
    """

    def __init__(
        self, name: str, home: int, paths: Sequence[str], seed: str, balancer: Balancer, monitor: Monitor
    ) -> None:
        super().__init__(name, home, paths, seed, balancer, monitor)
        self._deleted_sources: list[str] = []

    async def _step(self) -> None:
        try:
            await self._run_round()
        except UnexpectedResponseError as error:
            self.violations.append(str(error))

    async def check_pins_released(self) -> None:
        """Check that no deleted fork is still retained for its own fork, which was deleted too."""
        deadline = asyncio.get_running_loop().time() + UNPIN_TIMEOUT_S
        try:
            for path in self._deleted_sources:
                # A delayed attempt may have created the fork again. The history checker verifies that there was one.
                while (await self._request("HEAD", path, {200, *GONE_STATUSES})).status == 410:
                    if asyncio.get_running_loop().time() > deadline:
                        self.violations.append(f"{path} is still pinned after its fork was deleted")
                        break
                    await asyncio.sleep(ROUND_INTERVAL_S)
        finally:
            self.connections.close()

    async def _run_round(self) -> None:
        """Fork a busy stream, fork the fork, delete the first fork, and read through both pins."""
        root = self._random.choice(self.paths)
        start = (await self._request("HEAD", root, {200})).next
        await asyncio.sleep(ROUND_INTERVAL_S)
        parent = await self._fork(root, (await self._request("HEAD", root, {200})).next)
        child = await self._fork(parent, (await self._request("POST", parent, {204})).next)
        await self._request("POST", child, {204})
        await self._request("DELETE", parent, {204}, after_unknown={410})
        await self._request("HEAD", parent, {410})
        await self._request("GET", child, {200}, start=start)
        await self._request("DELETE", child, {204}, after_unknown={404})
        await self._request("HEAD", child, {404})
        self._deleted_sources.append(parent)

    async def _fork(self, source: str, at: str) -> str:
        slots = self.monitor.slots
        shard = self._random.choice([shard for shard in range(slots.shard_count) if shard != slots.shard_of(source)])
        self._count += 1
        path = path_on(slots, shard, f"chaos/{self.name}-{self._count}")
        await self._request("PUT", path, {201}, after_unknown={200}, source=source, at=at)
        return path

    async def _request(
        self,
        method: str,
        path: str,
        expected: Collection[int],
        *,
        after_unknown: Collection[int] = (),
        start: str = "",
        source: str = "",
        at: str = "",
    ) -> Op:
        """Repeat a request until it gets a definite response, and return the last attempt.

        Raises:
            UnexpectedResponseError: The status is not in ``expected``. Once an attempt had an unknown outcome, those in
                ``after_unknown`` are accepted too.
        """
        while True:
            op = Op(kind=KINDS[method], path=path, client=self.name, sent=self.monitor.now())
            op.start = start
            op.source = source
            op.at = at
            detail = await self._attempt(method, self.monitor.recorder.add(op))
            if op.outcome == "unknown":
                expected = {*expected, *after_unknown}
            elif op.status in expected:
                return op
            elif op.reason != "unavailable":
                raise UnexpectedResponseError(f"{method} {path} on {op.node} at {op.sent:.3f} s returned {detail}")
            await asyncio.sleep(RETRY_INTERVAL_S)

    async def _attempt(self, method: str, op: Op) -> str:
        """Send the request once, store the outcome in ``op``, and return a description of the response."""
        index = self.balancer.choose(self._random.randrange(len(self.balancer.nodes)))
        op.node = self.balancer.nodes[index].name
        headers = {"content-type": CONTENT_TYPE}
        if op.source:
            headers |= {"stream-forked-from": PREFIX + op.source, "stream-fork-offset": op.at}
        if method == "POST":
            self._count += 1
            op.body = line(f"{self.name}-{self._count}")
        target = f"{PREFIX}{op.path}?offset={op.start}" if op.start else PREFIX + op.path
        try:
            response = await self.connections[index].request(
                method, target, headers, op.body.encode(), timeout_s=TIMEOUT_S
            )
        except NotSentError as error:
            op.outcome = "rejected"
            op.reason = "unavailable"
            op.completed_at = self.monitor.now()
            return str(error)
        except IncompleteResponseError as error:
            return str(error)
        detail = f"{response.status}: {response.body[:300]!r}"
        op.status = response.status
        if response.status == 504 or response.code == "outcome_unknown":
            return detail
        op.completed_at = self.monitor.now()
        if response.status >= 300:
            reason = "gone" if response.status in GONE_STATUSES else "other"
            op.outcome = "rejected"
            op.reason = "unavailable" if response.status in RETRYABLE_STATUSES else reason
            return detail
        op.outcome = "acked"
        op.next = response.offset
        op.existed = method == "PUT" and response.status == 200
        if op.kind == "read":
            op.body = response.body.decode()
            op.up_to_date = method == "HEAD" or response.up_to_date
        return detail
