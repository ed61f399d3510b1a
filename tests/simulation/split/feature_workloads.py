"""The workloads of expiry, access control, subscriptions, Yjs documents and state streams."""

import asyncio
from collections.abc import Iterator
from typing import Any

from durable_streams_client.state.events import build_change
from durable_streams_cluster.http_api.headers import format_sortable_time
from durable_streams_proto import lib0
from tests.client.yjs.writers import Writer, contents
from tests.simulation.split.deployment import TENANT_STREAMS
from tests.simulation.split.workload import BINARY, SHORT_LIFETIME_S, STREAMS, Workload
from tests.simulation.state_workload import Rows, apply_events


class ExpiryWorkload(Workload):
    """TTLs and leases that must outlast the downtime and run out afterwards, and an Expires-At within the downtime."""

    async def set_up(self) -> None:
        self._prefixes: list[str] = []

    async def before_seal(self) -> None:
        prefix = f"expiring/{self.random.getrandbits(32)}"
        self._prefixes.append(prefix)
        deadline_ms = self.client.deployment.shards[0].world.clock.wall_ms() + 1000 * SHORT_LIFETIME_S
        for name in ("deadline", "unread"):
            await self.send(f"PUT {prefix}/{name}", {"stream-expires-at": format_sortable_time(deadline_ms)})
        await self.send(f"PUT {prefix}/ttl", {"stream-ttl": SHORT_LIFETIME_S}, [1])
        lease = {"stream-lease-duration": SHORT_LIFETIME_S, "stream-lease-final-message": "0"}
        await self.send(f"PUT {prefix}/lease", lease)

    async def verify(self) -> None:
        await self.send(f"HEAD {self._prefixes[-1]}/deadline", expect=(404,))

    def probes(self) -> Iterator[str]:
        for name in ("deadline", "ttl", "lease"):
            yield f"HEAD {self._prefixes[-1]}/{name}"

    async def resume(self) -> None:
        await self.send(f"HEAD {self._prefixes[-1]}/ttl")
        await self.send(f"POST {self._prefixes[-1]}/lease", body=[1])

    async def tear_down(self) -> None:
        # A request would trigger the expiry even if the split had lost the index entry, so examine the stores.
        stored = {meta.path: meta for state in self.client.deployment.states() for meta in state.streams.values()}
        for prefix in self._prefixes:
            assert not {f"{prefix}/unread", f"{prefix}/ttl"} & stored.keys(), "a stream has not expired"
            assert stored[f"{prefix}/lease"].lease_expired
            assert (await self.send(f"GET {prefix}/lease")).json() == [1, 0]


class AccessWorkload(Workload):
    """Revoked tokens, and a tenant that has used up its quota."""

    async def set_up(self) -> None:
        self._revoked: list[str] = []
        for _ in range(TENANT_STREAMS):
            await self.send(f"PUT tenants/acme/{self.random.getrandbits(32)}", body=[1])

    async def before_seal(self) -> None:
        subject = f"user-{len(self._revoked)}"
        await self.send("GET ?limit=1", subject=subject)
        await self.send("POST __ds/revoke-tokens", body={"subject": subject})
        self._revoked.append(subject)

    async def verify(self) -> None:
        for subject in self._revoked:
            await self.send("GET ?limit=1", subject=subject, expect=(401,))

    async def resume(self) -> None:
        for number in range(4):
            response = await self.send(f"PUT tenants/acme/excess-{number}", expect=None)
            assert b"quota" in response.body, response


class SubscriptionWorkload(Workload):
    """Pull subscriptions whose pattern also covers the paths of their wake streams."""

    weight = 2

    async def set_up(self) -> None:
        self._paths = [f"jobs/{self.random.getrandbits(32)}" for _ in range(5)]
        self._wake_streams: dict[str, str] = {}
        self._pending: dict[str, set[str]] = {}
        """The streams with unacknowledged data, by the subscription's URL."""
        self._grants: dict[str, Any] = {}
        for path in self._paths:
            await self.send(f"PUT {path}", body=[0])
        for _ in range(3):
            await self._subscribe()
        await self.send("GET __ds/jwks.json")

    async def _subscribe(self) -> None:
        name = self.random.getrandbits(32)
        url = f"__ds/subscriptions/{name}"
        wake_stream = f"jobs/wake-{name}"
        await self.send(f"PUT {wake_stream}")
        spec = {
            "type": "pull-wake",
            "pattern": "jobs/*",
            "streams": self.random.sample(self._paths, self.random.randrange(2)),
            "wake_stream": wake_stream,
            "lease_ttl_ms": 1000 * SHORT_LIFETIME_S,
        }
        await self.send(f"PUT {url}", body=spec)
        self._wake_streams[url] = wake_stream
        self._pending[url] = set()

    async def step(self) -> None:
        await self._append()
        if self.random.random() < 0.5:
            url = self.random.choice(list(self._pending))
            await self._ack(url, await self._claim(url))

    async def _append(self) -> None:
        path = self.random.choice(self._paths)
        await self.send(f"POST {path}", body=[1])
        for pending in self._pending.values():
            pending.add(path)

    async def _claim(self, url: str) -> Any:
        await asyncio.sleep(0.2)  # Other shards report their appends asynchronously.
        grant = (await self.send(f"POST {url}/claim", body={"worker": "worker"})).json()
        assert {stream["path"] for stream in grant["streams"]} == self._pending[url]
        return grant

    async def _ack(self, url: str, grant: Any) -> None:
        acks = [{"stream": stream["path"], "offset": stream["tail_offset"]} for stream in grant["streams"]]
        body = {"wake_id": grant["wake_id"], "generation": grant["generation"], "acks": acks, "done": True}
        await self.send(f"POST {url}/ack", {"authorization": f"Bearer {grant['token']}"}, body)
        self._pending[url].clear()

    async def before_seal(self) -> None:
        await self._append()
        self._grants = {url: await self._claim(url) for url in self.random.sample(list(self._pending), 2)}

    async def verify(self) -> None:
        for url, pending in self._pending.items():
            streams = (await self.send(f"GET {url}")).json()["streams"]
            assert {stream["path"] for stream in streams if stream["backlog_bytes"]} == pending

    def probes(self) -> Iterator[str]:
        for target in ("__ds/subscriptions", "__ds/jwks.json", *self._pending, *self._wake_streams.values()):
            yield f"GET {target}"

    async def resume(self) -> None:
        tails = {}
        for url, grant in self._grants.items():
            await self.send(f"POST {url}/claim", body={"worker": "rival"}, expect=(409,))
            await self._ack(url, grant)
            tails[self._wake_streams[url]] = (await self.send(f"HEAD {self._wake_streams[url]}")).offset
        await self._subscribe()
        await self._append()
        for wake_stream, tail in tails.items():
            await self.send(f"GET {wake_stream}?offset={tail}&live=long-poll", expect=(200,))

    async def tear_down(self) -> None:
        for url in self._pending:
            await self.send(f"DELETE {url}")


class YjsWorkload(Workload):
    """Yjs documents with a named awareness stream."""

    weight = 2

    async def set_up(self) -> None:
        self._updates: list[bytes] = []
        urls = [f"/v1/yjs/notes/docs/{self.random.getrandbits(32)}" for _ in range(2)]
        self._writers = {url: Writer(1, self._updates) for url in urls}
        self._offsets = {url: ["-1", "snapshot"] for url in urls}
        self._stream_ids: dict[str, str] = {}
        for url in urls:
            await self.send(f"PUT {url}", {"content-type": BINARY})
            await self.send(f"PUT {url}?awareness=cursors", {"content-type": BINARY})
            self._stream_ids[url] = (await self.send(f"GET {url}?offset=-1")).headers["stream-id"]

    async def step(self) -> None:
        url, writer = self.random.choice(list(self._writers.items()))
        writer.text.insert(0, "x" * 100)
        writer.edit_randomly(self.random)
        headers = {"content-type": BINARY, "stream-expected-id": self._stream_ids[url]}
        response = await self.send(f"POST {url}", headers, b"".join(map(lib0.frame, self._updates)))
        self._offsets[url].append(response.offset)
        self._updates.clear()

    async def verify(self) -> None:
        for url, writer in self._writers.items():
            reader = Writer(2, [])
            reader.apply(lib0.split((await self.send(f"GET {url}?offset=-1")).body))
            assert contents(reader.doc) == contents(writer.doc)

    def probes(self) -> Iterator[str]:
        for url, offsets in self._offsets.items():
            yield f"HEAD {url}"
            yield from (f"GET {url}?offset={offset}" for offset in offsets)

    async def resume(self) -> None:
        for url in self._writers:
            await self.send(f"PUT {url}?awareness=cursors", {"content-type": BINARY}, expect=(200,))

    async def tear_down(self) -> None:
        for url in self._writers:
            await self.send(f"DELETE {url}")


class StateWorkload(Workload):
    """State streams that the server compacts, and their forks."""

    weight = 3

    async def set_up(self) -> None:
        self._rooms = [f"rooms/{self.random.getrandbits(32)}" for _ in range(2)]
        self._rows: dict[str, Rows] = {path: {} for path in self._rooms}
        self._offsets = {path: [(await self.send(f"PUT {path}")).offset] for path in self._rooms}

    async def step(self) -> None:
        path = self.random.choice(self._rooms if self.random.random() < 0.7 else list(self._rows))
        if len(self._offsets[path]) > 8 and self.random.random() < 0.2:
            await self._fork(path)
            return
        keys = self.random.choices("abcdefgh", k=3)
        events: list[Any] = [build_change("upsert", "row", key, {"n": self.random.randrange(100)}) for key in keys]
        self._offsets[path].append((await self.send(f"POST {path}", body=events)).offset)
        self._rows[path] = apply_events(self._rows[path], events)

    async def _fork(self, source: str) -> None:
        path = f"drafts/{self.random.getrandbits(32)}"
        await self.send(f"PUT {path}", {"stream-forked-from": STREAMS + source})
        self._rows[path] = self._rows[source]
        self._offsets[path] = list(self._offsets[source])

    async def before_seal(self) -> None:
        await self._fork(self._rooms[0])

    async def verify(self) -> None:
        for path, rows in self._rows.items():
            assert apply_events({}, (await self.send(f"GET {path}?offset=-1")).json()) == rows

    def probes(self) -> Iterator[str]:
        for path, offsets in self._offsets.items():
            yield from (f"HEAD {path}", f"GET {path}?view=state", f"GET {path}?tail=20")
            for offset in offsets:
                yield from (f"GET {path}?offset={offset}", f"GET {path}?before={offset}&tail=4")
