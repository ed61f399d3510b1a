"""The attacking process. Usage: python -m benchmarks.abuse.attackers PORT

It reads a plan as one line of JSON from standard input, and attacks until that input is closed. The plan contains a
list of groups, ``{"kind": ..., "count": ..., ...}``. A kind is ``reader`` or a key of ``REQUESTS_BY_KIND``.

One epoll loop drives all connections at a low rate, because the benchmark measures the cost to the server, not the
speed of a Python sender. A connection that the server closes is reopened after ``RECONNECT_DELAY_S``. On exit, the
process prints each group's counts of disconnects and response statuses.
"""

import collections
import errno
import heapq
import json
import os
import random
import select
import socket
import sys
import time
from typing import Any

HOST = "127.0.0.1"
RECONNECT_DELAY_S = 1.0
"""Delay before a closed connection is reopened."""
RECEIVE_BUFFER_BYTES = 4096
POST = b"POST /v1/stream/attack/none HTTP/1.1\r\nhost: a\r\ncontent-type: text/plain\r\n"
GET = "GET /v1/stream/{}?{} HTTP/1.1\r\nhost: a\r\n\r\n"
REQUESTS_BY_KIND = {
    "request-line": b"GET /v1/stream/hal",
    "headers": b"GET /v1/stream/x HTTP/1.1\r\nhost: a\r\n"
    + b"".join(b"x-%02d: %s\r\n" % (n, b"y" * 320) for n in range(94)),
    "many-headers": b"GET /v1/stream/x HTTP/1.1\r\nhost: a\r\n" + b"a:b\r\n" * 6_400,
    "no-body": POST + b"content-length: 1000\r\n\r\n",
    "fat-body": POST + b"content-length: 16000000\r\n\r\n" + b"z" * 4_000_000,
    "dribble": POST + b"content-length: 16000000\r\n\r\n" + b"z" * 100_000,
    "pipelined": GET.format("attack/hot", "offset=now&live=sse").encode()
    + (b"GET /v1/stream/x HTTP/1.1\r\nhost: a\r\n" + b"b: c\r\n" * 90 + b"\r\n") * 31,
    "huge-head": b"GET /v1/stream/x HTTP/1.1\r\nhost: a\r\n" + (b"x: " + b"y" * 1000 + b"\r\n") * 20_000,
}
DRIP = {"dribble": b"z", "headers": b"", "fat-body": b"", "request-line": b"f"}


class AttackGroup:
    def __init__(self, plan: dict[str, Any]) -> None:
        self.kind: str = plan["kind"]
        self.name: str = plan.get("name", self.kind)
        self.count: int = plan["count"]
        self.targets: list[list[str]] = plan.get("targets", [])
        self.drip_interval_s: float = plan.get("every_s", 0.0)
        """Interval at which a connection reads or sends a single byte; 0 means never."""
        self.counts: collections.Counter[str] = collections.Counter()


class HostileConnection:
    """A hostile connection."""

    def __init__(self, group: AttackGroup, index: int) -> None:
        self.group, self.index = group, index
        self.socket = socket.socket()
        self.unsent = memoryview(b"")
        self.has_response = False
        self.generation = 0

    def open(self, port: int) -> None:
        self.socket = socket.socket()
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        self.socket.setblocking(False)
        if self.socket.connect_ex((HOST, port)) not in (0, errno.EINPROGRESS):
            raise OSError("cannot connect")
        if self.group.kind == "reader":
            path, query = self.group.targets[self.index % len(self.group.targets)]
            self.unsent = memoryview(GET.format(path, query).encode())
        else:
            self.unsent = memoryview(REQUESTS_BY_KIND[self.group.kind])
        self.has_response = False
        self.generation += 1
        self.group.counts["opened"] += 1

    @property
    def reads_responses(self) -> bool:
        return self.group.kind != "reader"

    def send(self) -> None:
        while self.unsent:
            try:
                sent = self.socket.send(self.unsent[: 1 << 18])
            except BlockingIOError:
                return
            self.unsent = self.unsent[sent:]

    def receive(self) -> bool:
        """Read from the socket and count the response's status. Return False if the server closed the connection."""
        data = self.socket.recv(65536)
        if data and not self.has_response:
            self.has_response = True
            self.group.counts[data[9:12].decode("latin-1")] += 1
        return bool(data)

    def drip(self) -> None:
        """Send or read a single byte to keep the connection alive."""
        if self.reads_responses:
            if not self.unsent:
                self.socket.send(DRIP.get(self.group.kind, b"") or b"")
        else:
            self.socket.recv(1)


class Attack:
    def __init__(self, port: int, plans: list[dict[str, Any]], ramp_s: float) -> None:
        self.port = port
        self.groups = [AttackGroup(plan) for plan in plans]
        self.poll = select.epoll()
        self.connections: dict[int, HostileConnection] = {}
        self.timers: list[tuple[float, int, int, HostileConnection]] = []
        """A heap of (due time, tie-breaker, connection generation, connection). Generation 0 means "connect"."""
        self.timer_seq = 0
        connections = [HostileConnection(group, index) for group in self.groups for index in range(group.count)]
        random.Random(1).shuffle(connections)
        now = time.monotonic()
        for position, connection in enumerate(connections):
            self.schedule(now + ramp_s * position / len(connections), connection)

    def schedule(self, due_s: float, connection: HostileConnection, generation: int = 0) -> None:
        self.timer_seq += 1
        heapq.heappush(self.timers, (due_s, self.timer_seq, generation, connection))

    def start(self, connection: HostileConnection) -> None:
        connection.open(self.port)
        self.connections[connection.socket.fileno()] = connection
        self.poll.register(
            connection.socket.fileno(),
            select.EPOLLOUT | select.EPOLLRDHUP | (select.EPOLLIN if connection.reads_responses else 0),
        )
        if connection.group.drip_interval_s:
            self.schedule(time.monotonic() + connection.group.drip_interval_s, connection, connection.generation)

    def disconnect(self, connection: HostileConnection, reason: str) -> None:
        connection.group.counts[reason] += 1
        self.connections.pop(connection.socket.fileno(), None)
        connection.socket.close()
        self.schedule(time.monotonic() + RECONNECT_DELAY_S, connection)

    def run(self) -> None:
        stdin = sys.stdin.fileno()
        self.poll.register(stdin, select.EPOLLIN | select.EPOLLHUP)
        while True:
            timeout_s = min(0.2, max(0.0, self.timers[0][0] - time.monotonic())) if self.timers else 0.2
            for fd, event in self.poll.poll(timeout_s, 256):
                if fd == stdin:
                    return
                if fd in self.connections:
                    self.on_event(self.connections[fd], event)
            while self.timers and self.timers[0][0] <= time.monotonic():
                _, _, generation, connection = heapq.heappop(self.timers)
                self.on_timer(connection, generation)

    def on_event(self, connection: HostileConnection, event: int) -> None:
        try:
            if event & select.EPOLLOUT:
                connection.send()
                if not connection.unsent:
                    self.poll.modify(
                        connection.socket.fileno(),
                        select.EPOLLRDHUP | (select.EPOLLIN if connection.reads_responses else 0),
                    )
            if event & select.EPOLLIN and not connection.receive():
                self.disconnect(connection, "closed")
            elif event & (select.EPOLLHUP | select.EPOLLERR | select.EPOLLRDHUP):
                self.disconnect(connection, "reset" if event & select.EPOLLERR else "closed")
        except OSError:
            self.disconnect(connection, "reset")

    def on_timer(self, connection: HostileConnection, generation: int) -> None:
        try:
            if not generation:
                self.start(connection)
            elif generation == connection.generation and connection.socket.fileno() in self.connections:
                self.schedule(time.monotonic() + connection.group.drip_interval_s, connection, generation)
                connection.drip()
        except BlockingIOError:
            pass
        except OSError:
            if generation:
                self.disconnect(connection, "reset")
            else:
                connection.group.counts["connect_failed"] += 1
                self.schedule(time.monotonic() + RECONNECT_DELAY_S, connection)


def main() -> int:
    os.nice(19)  # Real attackers would run on other machines, so their CPU use must not count as part of the attack.
    plans = json.loads(sys.stdin.readline())
    attack = Attack(int(sys.argv[1]), plans["groups"], plans["ramp_s"])
    attack.run()
    print(json.dumps({group.name: dict(group.counts) for group in attack.groups}), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
