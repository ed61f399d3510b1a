"""Subscription workload: every message must reach a worker, and acknowledged offsets must never regress."""

import asyncio
import json
from collections import Counter
from typing import TYPE_CHECKING, Any

from durable_streams_client.types import OnBehalfOf
from durable_streams_cluster.api.interface import From, Page
from durable_streams_cluster.auth.principal import ANYONE
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.features.subscriptions.dispatcher import Answered, Unanswered
from durable_streams_cluster.features.subscriptions.index import LOGS
from durable_streams_cluster.features.subscriptions.routes import Operation, Route, RoutedRequest
from durable_streams_cluster.streams.commands import Append, Create
from durable_streams_cluster.streams.offsets import parse
from durable_streams_cluster.streams.outcomes import Appended, Created
from tests.simulation.clients import BrokenConnection, Client, _give_up

if TYPE_CHECKING:
    from tests.simulation.node import Life

JSON = "application/json"
WAKES = "wakes"
PULLED, TOLD, PASSING = "pulled", "told", "passing"
"""Three subscriptions to the same streams: pull-wake, webhook, and one that is repeatedly deleted and recreated."""
WORKERS = 3
DRAINED_S = 60.0
"""Deadline for processing all messages once faults are healed and writes have stopped."""

Document = dict[str, Any]


class Workshop(Client):
    """A client that appends jobs, and also runs the workers and the webhook receiver that process them."""

    async def run(self) -> None:
        self.lease_s = 5.0 if self.world.trickles else 1.0
        """Longer when replication is slow, so that writes caused by lease expiry do not starve the clients."""
        self.written = dict[str, list[int]]()
        self.seen: dict[str, set[tuple[str, int]]] = {PULLED: set(), TOLD: set()}
        """Path and number of each processed job, by subscription."""
        self.acked: dict[str, dict[str, str]] = {PULLED: {}, TOLD: {}}
        """Confirmed acknowledged offset of each stream, by subscription."""
        self.resent = False
        """Whether the last response was to a retried request."""
        self.unanswered: Counter[tuple[str, str]] = Counter()
        """Number of abandoned requests, by operation and subscription. Each may still be applied once, at any time."""
        self.generations: dict[str, dict[int, str]] = {PULLED: {}, TOLD: {}}
        """The worker or wake ID that holds each generation, by subscription."""
        await self._create(WAKES)
        for name in (PULLED, TOLD, PASSING):
            await self._subscribe(name)
        self.working = [asyncio.ensure_future(self._work(f"worker {number}")) for number in range(WORKERS)]
        while not self.world.resting:
            await asyncio.sleep(self.random.expovariate(2) * self.world.ahead())
            await self.world.goes_on.wait()
            if self.random.random() < 0.1:
                await self._pass()
                continue
            path = f"jobs/{self.random.randrange(4)}"
            await self._create(path)
            number = self.count = self.count + 1
            command = Append(path, JSON, b"%d" % number, False, None, None)
            assert isinstance(await self.until_done(lambda streams: streams.append(command)), Appended)  # noqa: B023
            self.written.setdefault(path, []).append(number)
        await self.control("delete", PASSING)

    async def _create(self, path: str) -> None:
        create = Create(path, JSON, None, None, False, b"", None)
        assert isinstance(await self.until_done(lambda streams: streams.create(create)), Created)

    async def _subscribe(self, name: str) -> None:
        wanted: Document = {"type": "pull-wake", "wake_stream": WAKES}
        if name == TOLD:
            wanted = {"type": "webhook", "webhook": {"url": "https://worker.test/"}}
        wanted |= {"pattern": "jobs/*", "lease_ttl_ms": round(1000 * self.lease_s)}
        status = 404
        while status == 404:  # An abandoned attempt of an earlier deletion was applied late.
            status, told = await self.control("create", name, wanted)
        assert status in (200, 201), told

    async def control(
        self, operation: Operation, name: str, body: object = None, token: str = ""
    ) -> tuple[int, Document]:
        """Send a subscription request, retrying until it gets a response. Return the status and the JSON body."""
        asked = RoutedRequest(
            route=Route(operation, name),
            body=json.dumps(body).encode() if body is not None else b"",
            principal=OnBehalfOf(ANYONE.grants.texts, None),
            worker_token=token,
            base_url="http://node.test/v1/stream",
            idempotency_key=self.random.randbytes(6).hex(),
        )
        resent = False
        while True:
            life = self.life()
            try:
                status, response = await self._ask(life, asked)
            except (BrokenConnection, ConnectionRefusedError, ClusterError) as error:
                if not isinstance(error, ConnectionRefusedError):
                    resent = True
                    self.unanswered[operation, name] += 1
                await asyncio.sleep(self.random.uniform(0.02, 0.3))
            else:
                self.resent = resent
                return status, json.loads(response) if response else {}

    async def _ask(self, life: "Life | None", asked: RoutedRequest) -> tuple[int, bytes]:
        if life is None:
            raise ConnectionRefusedError
        answer = life.ask(lambda: life.subscriptions.handle(asked), 0.0003, self.random.uniform(0.0001, 0.001))
        timer = self.world.loop.call_later(self.patience_s, _give_up, answer)
        try:
            answered: tuple[int, bytes] = await answer
        finally:
            timer.cancel()
        return answered

    # ------------------------------------------------------------------------------------------------------- deletions

    async def _pass(self) -> None:
        """Delete and recreate a subscription, and check that claims on the old one are fenced."""
        status, claim = await self.control("claim", PASSING, {"worker": self.name})
        assert (await self.control("delete", PASSING))[0] == 204
        gone, _ = await self.control("claim", PASSING, {"worker": self.name})
        if gone != 404:
            self.world.wrong.append(f"claim on a deleted subscription returned {gone}, expected 404")
        await self._subscribe(PASSING)
        if status == 200:
            said = {"wake_id": claim["wake_id"], "generation": claim["generation"], "done": True}
            status, _ = await self.control("ack", PASSING, said, claim["token"])
            while status == 404 and self.unanswered["delete", PASSING]:
                self.unanswered["delete", PASSING] -= 1
                await self._subscribe(PASSING)
                status, _ = await self.control("ack", PASSING, said, claim["token"])
            if status != 409:
                self.world.wrong.append(f"ack for a deleted subscription returned {status}, expected 409")

    # ------------------------------------------------------------------------------------------------------------ work

    async def _work(self, worker: str) -> None:
        """Run a worker that claims work only when the wake stream announces it."""
        at: Any = From.START
        while True:
            await asyncio.sleep(self.random.uniform(0.05, 0.3))
            page = await self.until_done(lambda streams: streams.read(WAKES, at))  # noqa: B023
            assert isinstance(page, Page), page
            at = page.next
            if not any(event["subscription_id"] == PULLED for event in json.loads(page.content)):
                continue
            before, floor = max(self.generations[PULLED], default=0), dict(self.acked[PULLED])
            status, claim = await self.control("claim", PULLED, {"worker": worker})
            if status != 200:
                continue
            self.world.marks["wake claimed"] += 1
            if claim["generation"] <= before:
                self.world.wrong.append(f"{worker} claimed generation {claim['generation']} after {before}")
            await self._do(PULLED, claim, claim["token"], worker, floor)

    async def _do(self, name: str, claim: Document, token: str, worker: str, floor: dict[str, str]) -> None:
        generation = claim["generation"]
        if self.generations[name].setdefault(generation, worker) != worker:
            self.world.wrong.append(f"{worker} and {self.generations[name][generation]} share generation {generation}")
        acks, seen, back = [], set[tuple[str, int]](), list[str]()
        for each in claim["streams"]:
            path, begin = each["path"], each["acked_offset"]
            if begin < floor.get(path, "-1"):
                back.append(f"{name}: {path} was acked up to {floor[path]} but redelivered from {begin}")
            offset = begin
            while offset < each["tail_offset"]:
                place = From.START if offset == "-1" else parse(offset)
                page = await self.until_done(lambda streams: streams.read(path, place))  # noqa: B023
                assert isinstance(page, Page), page
                seen |= {(path, number) for number in json.loads(page.content)}
                offset = str(page.next)
            acks.append({"stream": path, "offset": offset})
        chance = self.random.random()
        if chance < 0.1:
            self.world.marks["worker crashed"] += 1
            return
        if chance < 0.2:
            await asyncio.sleep(self.random.uniform(0, 2 * self.lease_s))
        said = {"wake_id": claim["wake_id"], "generation": generation, "acks": acks, "done": True}
        if chance < 0.4:
            said["acks"], acks = acks[:1], acks[:1]
        newer = max(self.generations[name])
        status, _ = await self.control("ack", name, said, token)
        if status != 200 and not self.resent:
            self.world.marks["ack rejected"] += 1
            return
        self.seen[name] |= {each for each in seen if each[0] in {ack["stream"] for ack in acks}}
        if status != 200:  # An earlier attempt may have succeeded, and another worker may have finished since.
            return
        # Report regressions only if the ack was accepted. A redelivered wake may carry outdated offsets, but its ack is
        # ignored.
        self.world.wrong += back
        if newer > generation and name == PULLED:
            self.world.wrong.append(f"{worker} acked generation {generation} after {newer} was claimed")
        for ack in acks:
            self.acked[name][ack["stream"]] = max(ack["offset"], self.acked[name].get(ack["stream"], "-1"))

    # --------------------------------------------------------------------------------------------------------- webhook

    async def receive(self, told: Document) -> Answered:
        """Handle a webhook delivery, outside any node's process."""
        await asyncio.sleep(self.random.uniform(0.001, 0.05))
        chance = self.random.random()
        if chance < 0.2:
            self.world.marks["webhook failed"] += 1
            raise Unanswered("the connection broke off")
        floor = dict(self.acked[TOLD])
        if chance < 0.3:
            await asyncio.sleep(1.5 * self.lease_s)
        await self._do(TOLD, told, told["callback_token"], told["wake_id"], {} if chance < 0.5 else floor)
        return Answered(200, b"")

    async def finish(self) -> None:
        """Check that both subscriptions eventually process every job."""
        wanted = {(path, number) for path, numbers in self.written.items() for number in numbers}
        begun_s = self.world.loop.now_s
        while any(wanted - seen for seen in self.seen.values()):
            if self.world.loop.now_s - begun_s > DRAINED_S or self.world.wrong:
                left = {name: sorted(wanted - seen)[:5] for name, seen in self.seen.items()}
                self.world.wrong.append(f"jobs were not processed after healing: {left}")
                break
            await asyncio.sleep(0.2)
        for working in self.working:
            working.cancel()
            if working.done() and not working.cancelled():
                working.result()
        leader = self.world.leader
        if leader is not None and leader.life is not None:
            found = leader.life.streams.lifetimes.here(f"{LOGS}{PULLED}")
            assert isinstance(found, tuple)
            self.world.marks["subscription log compacted"] += found[1].base is not None
