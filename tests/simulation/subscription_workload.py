"""Subscription workload: every message must reach a worker, and acknowledged offsets must never regress."""

import asyncio
import json
from collections import Counter
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.egress.errors import UpstreamError
from durable_streams_cluster.features.subscriptions.authorization import delegate
from durable_streams_cluster.features.subscriptions.dispatcher import WebhookResponse
from durable_streams_cluster.features.subscriptions.indexed import LOG_PREFIX
from durable_streams_cluster.features.subscriptions.routes import Operation, RoutedRequest, RouteMatch
from durable_streams_cluster.streams.commands import Append, Create
from durable_streams_cluster.streams.offsets import parse
from durable_streams_cluster.streams.outcomes import Appended, Created
from tests.simulation.clients import BrokenConnection, Client, _time_out

if TYPE_CHECKING:
    from tests.simulation.node import NodeProcess
    from tests.simulation.world import World

JSON = "application/json"
WAKE_STREAM = "wakes"
PULL_SUBSCRIPTION = "pulled"
WEBHOOK_SUBSCRIPTION = "told"
RECREATED_SUBSCRIPTION = "passing"
"""Three subscriptions to the same streams: pull-wake, webhook, and one that is repeatedly deleted and recreated."""
WORKERS = 3
DRAIN_TIMEOUT_S = 60.0
"""Deadline for processing all messages once faults are healed and writes have stopped."""

Document = dict[str, Any]


class SubscriptionWorkload(Client):
    """A client that appends jobs, and also runs the workers and the webhook receiver that process them."""

    def __init__(self, world: World, number: int, random: Random) -> None:
        super().__init__(world, number, random)
        self.lease_s = 5.0 if self.world.slow_replication else 1.0
        """Lease duration. It is longer if replication is slow, so that lease expiry writes do not starve clients."""
        self.written = dict[str, list[int]]()
        self.processed: dict[str, set[tuple[str, int]]] = {PULL_SUBSCRIPTION: set(), WEBHOOK_SUBSCRIPTION: set()}
        """Path and number of each processed job, by subscription."""
        self.acked: dict[str, dict[str, str]] = {PULL_SUBSCRIPTION: {}, WEBHOOK_SUBSCRIPTION: {}}
        """Highest offset of each stream whose ack the server has accepted, by subscription."""
        self.was_retried = False
        """Whether the last response was to a retried request."""
        self.abandoned: Counter[tuple[str, str]] = Counter()
        """Number of abandoned requests, by operation and subscription. Each may still be applied once, at any time."""
        self.generations: dict[str, dict[int, str]] = {PULL_SUBSCRIPTION: {}, WEBHOOK_SUBSCRIPTION: {}}
        """The worker or wake ID that holds each generation, by subscription."""

    async def run(self) -> None:
        await self._create(WAKE_STREAM)
        for name in (PULL_SUBSCRIPTION, WEBHOOK_SUBSCRIPTION, RECREATED_SUBSCRIPTION):
            await self._subscribe(name)
        self.workers = [asyncio.ensure_future(self._run_worker(f"worker {number}")) for number in range(WORKERS)]
        while not self.world.clients_stopped:
            await asyncio.sleep(self.random.expovariate(2) * self.world.throttle_factor())
            await self.world.clients_enabled.wait()
            if self.random.random() < 0.1:
                await self._recreate_subscription()
                continue
            path = f"jobs/{self.random.randrange(4)}"
            await self._create(path)
            number = self.count = self.count + 1
            command = Append(path, JSON, b"%d" % number, False, None, None)
            assert isinstance(await self.retry_until_response(lambda streams: streams.submit(command)), Appended)  # noqa: B023
            self.written.setdefault(path, []).append(number)
        await self.control("delete", RECREATED_SUBSCRIPTION)

    async def _create(self, path: str) -> None:
        create = Create(path, JSON, None, None, False, b"", None)
        assert isinstance(await self.retry_until_response(lambda streams: streams.submit(create)), Created)

    async def _subscribe(self, name: str) -> None:
        spec: Document = {"type": "pull-wake", "wake_stream": WAKE_STREAM}
        if name == WEBHOOK_SUBSCRIPTION:
            spec = {"type": "webhook", "webhook": {"url": "https://worker.test/"}}
        spec |= {"pattern": "jobs/*", "lease_ttl_ms": round(1000 * self.lease_s)}
        status = 404
        while status == 404:  # An abandoned attempt of an earlier deletion was applied late.
            status, response = await self.control("create", name, spec)
        assert status in (200, 201), response

    async def control(
        self, operation: Operation, name: str, body: object = None, token: str = ""
    ) -> tuple[int, Document]:
        """Send a subscription request, retrying until it gets a response. Return the status and the JSON body."""
        request = partial(
            RoutedRequest,
            route=RouteMatch(operation, name),
            body=json.dumps(body).encode() if body is not None else b"",
            worker_token=token,
            base_url="http://node.test/v1/stream",
            idempotency_key=self.random.randbytes(6).hex(),
        )
        was_retried = False
        while True:
            process = self.pick_process()
            try:
                status, response = await self._send_control(process, request)
            except (BrokenConnection, ConnectionRefusedError, ClusterError) as error:
                if not isinstance(error, ConnectionRefusedError):
                    was_retried = True
                    self.abandoned[operation, name] += 1
                await asyncio.sleep(self.random.uniform(0.02, 0.3))
            else:
                self.was_retried = was_retried
                return status, json.loads(response) if response else {}

    async def _send_control(self, process: NodeProcess | None, request: partial[RoutedRequest]) -> tuple[int, bytes]:
        if process is None:
            raise ConnectionRefusedError

        async def serve() -> tuple[int, bytes]:
            principal = await process.connect(self.token).caller.admit(Principal.check_subscriber)
            return await process.subscriptions.handle(request(principal=delegate(principal)))

        future = process.request(serve, 0.0003, self.random.uniform(0.0001, 0.001))
        timer = self.world.loop.call_later(self.timeout_s, _time_out, future)
        try:
            response: tuple[int, bytes] = await future
        finally:
            timer.cancel()
        return response

    # ------------------------------------------------------------------------------------------------------- deletions

    async def _recreate_subscription(self) -> None:
        """Delete and recreate a subscription, and check that claims on the old one are fenced."""
        status, claim = await self.control("claim", RECREATED_SUBSCRIPTION, {"worker": self.name})
        assert (await self.control("delete", RECREATED_SUBSCRIPTION))[0] == 204
        deleted_status, _ = await self.control("claim", RECREATED_SUBSCRIPTION, {"worker": self.name})
        if deleted_status != 404:
            self.world.violations.append(f"claim on a deleted subscription returned {deleted_status}, expected 404")
        await self._subscribe(RECREATED_SUBSCRIPTION)
        if status == 200:
            ack_body = {"wake_id": claim["wake_id"], "generation": claim["generation"], "done": True}
            status, _ = await self.control("ack", RECREATED_SUBSCRIPTION, ack_body, claim["token"])
            while status == 404 and self.abandoned["delete", RECREATED_SUBSCRIPTION]:
                self.abandoned["delete", RECREATED_SUBSCRIPTION] -= 1
                await self._subscribe(RECREATED_SUBSCRIPTION)
                status, _ = await self.control("ack", RECREATED_SUBSCRIPTION, ack_body, claim["token"])
            if status != 409:
                self.world.violations.append(f"ack for a deleted subscription returned {status}, expected 409")

    # ------------------------------------------------------------------------------------------------------------ work

    async def _run_worker(self, worker: str) -> None:
        """Run a worker that claims work only when the wake stream announces it."""
        offset: Any = OffsetSentinel.START
        while True:
            await asyncio.sleep(self.random.uniform(0.05, 0.3))
            page = await self.retry_until_response(lambda streams: streams.read(WAKE_STREAM, offset))  # noqa: B023
            assert isinstance(page, Page), page
            offset = page.next
            if not any(event["subscription_id"] == PULL_SUBSCRIPTION for event in json.loads(page.content)):
                continue
            last_generation = max(self.generations[PULL_SUBSCRIPTION], default=0)
            min_offsets = dict(self.acked[PULL_SUBSCRIPTION])
            status, claim = await self.control("claim", PULL_SUBSCRIPTION, {"worker": worker})
            if status != 200:
                continue
            self.world.coverage["wake claimed"] += 1
            if claim["generation"] <= last_generation:
                self.world.violations.append(
                    f"{worker} claimed generation {claim['generation']} after {last_generation}"
                )
            await self._process_claim(PULL_SUBSCRIPTION, claim, claim["token"], worker, min_offsets)

    async def _process_claim(
        self, name: str, claim: Document, token: str, worker: str, min_offsets: dict[str, str]
    ) -> None:
        generation = claim["generation"]
        if self.generations[name].setdefault(generation, worker) != worker:
            self.world.violations.append(
                f"{worker} and {self.generations[name][generation]} share generation {generation}"
            )
        acks = []
        processed = set[tuple[str, int]]()
        regressions = list[str]()
        for entry in claim["streams"]:
            path = entry["path"]
            acked_offset = entry["acked_offset"]
            if acked_offset < min_offsets.get(path, "-1"):
                regressions.append(
                    f"{name}: {path} was acked up to {min_offsets[path]} but redelivered from {acked_offset}"
                )
            offset = acked_offset
            while offset < entry["tail_offset"]:
                start = OffsetSentinel.START if offset == "-1" else parse(offset)
                page = await self.retry_until_response(lambda streams: streams.read(path, start))  # noqa: B023
                assert isinstance(page, Page), page
                processed |= {(path, number) for number in json.loads(page.content)}
                offset = str(page.next)
            acks.append({"stream": path, "offset": offset})
        roll = self.random.random()
        if roll < 0.1:
            self.world.coverage["worker crashed"] += 1
            return
        if roll < 0.2:
            await asyncio.sleep(self.random.uniform(0, 2 * self.lease_s))
        ack_body = {"wake_id": claim["wake_id"], "generation": generation, "acks": acks, "done": True}
        if roll < 0.4:
            ack_body["acks"] = acks[:1]
            acks = acks[:1]
        latest_generation = max(self.generations[name])
        status, _ = await self.control("ack", name, ack_body, token)
        if status != 200 and not self.was_retried:
            self.world.coverage["ack rejected"] += 1
            return
        self.processed[name] |= {entry for entry in processed if entry[0] in {ack["stream"] for ack in acks}}
        if status != 200:  # An earlier attempt may have succeeded, and another worker may have finished since.
            return
        # Report regressions only if the ack was accepted. A redelivered wake may carry outdated offsets, but its ack is
        # ignored.
        self.world.violations += regressions
        if latest_generation > generation and name == PULL_SUBSCRIPTION:
            self.world.violations.append(
                f"{worker} acked generation {generation} after {latest_generation} was claimed"
            )
        for ack in acks:
            self.acked[name][ack["stream"]] = max(ack["offset"], self.acked[name].get(ack["stream"], "-1"))

    # --------------------------------------------------------------------------------------------------------- webhook

    async def receive(self, wake: Document) -> WebhookResponse:
        """Handle a webhook delivery, outside any node's process."""
        await asyncio.sleep(self.random.uniform(0.001, 0.05))
        roll = self.random.random()
        if roll < 0.2:
            self.world.coverage["webhook failed"] += 1
            raise UpstreamError("the connection broke off")
        min_offsets = dict(self.acked[WEBHOOK_SUBSCRIPTION])
        if roll < 0.3:
            await asyncio.sleep(1.5 * self.lease_s)
        await self._process_claim(
            WEBHOOK_SUBSCRIPTION, wake, wake["callback_token"], wake["wake_id"], {} if roll < 0.5 else min_offsets
        )
        return WebhookResponse(200, b"")

    async def finish(self) -> None:
        """Check that both subscriptions eventually process every job."""
        expected = {(path, number) for path, numbers in self.written.items() for number in numbers}
        start_s = self.world.loop.now_s
        while any(expected - processed for processed in self.processed.values()):
            if self.world.loop.now_s - start_s > DRAIN_TIMEOUT_S or self.world.violations:
                missing = {name: sorted(expected - processed)[:5] for name, processed in self.processed.items()}
                self.world.violations.append(f"jobs were not processed after healing: {missing}")
                break
            await asyncio.sleep(0.2)
        for worker in self.workers:
            worker.cancel()
            if worker.done() and not worker.cancelled():
                worker.result()
        leader = self.world.cluster_of(LOG_PREFIX + PULL_SUBSCRIPTION).leader
        if leader is not None and leader.process is not None:
            stream = leader.process.streams.expiry.lookup_local(f"{LOG_PREFIX}{PULL_SUBSCRIPTION}")
            assert isinstance(stream, tuple)
            self.world.coverage["subscription log compacted"] += stream[1].compacted_prefix is not None
