"""python -m benchmarks.loadgen.sse_readers PORT TARGET READERS MESSAGES: SSE readers on raw sockets, with epoll.

A reader here is as cheap as Python allows, so that what is measured is the server: bytes are counted, not parsed.
Each message holds one mark; with --late the time of sending (steady) and a semicolon follow it, and how late it came is
told. With --streams N, the readers share so many: {} in the target is the number of one. Prints `ready` when every
reader has its response head, then `result {...}`.
"""

import argparse
import json
import select
import socket
import sys
import time

LIMIT = 40.0
MARK = b"@"
SAMPLED = 10
"""Of so many readers, one is asked how late its messages come: to look at all would take longer than to read them."""


def open_readers(port: int, target: str, count: int, streams: int) -> dict[int, socket.socket]:
    readers = {}
    for number in range(count):
        head = f"GET {target.format(number % streams)} HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\n\r\n"
        reader = socket.create_connection(("127.0.0.1", port), timeout=LIMIT)
        reader.sendall(head.encode())
        reader.setblocking(False)
        readers[reader.fileno()] = reader
    return readers


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("port", type=int)
    parser.add_argument("target")
    parser.add_argument("readers", type=int)
    parser.add_argument("messages", type=int, help="that each reader gets")
    parser.add_argument("--late", action="store_true")
    parser.add_argument("--streams", type=int, default=1)
    parser.add_argument("--limit", type=float, default=LIMIT, help="seconds in all")
    options = parser.parse_args()
    count: int = options.readers
    late: list[float] | None = [] if options.late else None
    deadline = time.monotonic() + options.limit
    readers = open_readers(options.port, options.target, count, options.streams)
    poll = select.epoll()
    for number in readers:
        poll.register(number, select.EPOLLIN)
    heads = dict.fromkeys(readers, b"")
    # ``recv`` would ask the system for so much memory each time: it kept this process busy 99 % of the time at 50,000
    # deliveries a second, and what was late was late here.
    room = memoryview(bytearray(1 << 18))
    delivered, wanted, ended, said = 0, count * options.messages, 0.0, False
    cpu = 0.0
    while delivered < wanted and (left := deadline - time.monotonic()) > 0:
        for number, _ in poll.poll(left):
            data = bytes(room[: readers[number].recv_into(room)])
            if not data:
                print(f"a reader was cut off after {delivered} messages", file=sys.stderr)
                return 1
            if number in heads:
                heads[number] += data
                head, found, data = heads[number].partition(b"\r\n\r\n")
                if not found:
                    continue
                if not head.startswith(b"HTTP/1.1 200 "):
                    print(head.decode(errors="replace"), file=sys.stderr)
                    return 1
                del heads[number]
            delivered += data.count(MARK)
            if late is not None and number % SAMPLED == 0:
                now = time.monotonic()
                sent = [each.partition(b";") for each in data.split(MARK)[1:]]
                late += [now - float(when) for when, whole, _ in sent if whole]  # One may come in two pieces.
        ended = time.monotonic()
        if not heads and not said:
            said, cpu = True, time.process_time()
            print("ready", flush=True)
    result = {"delivered": delivered, "ended": ended, "cpu": time.process_time() - cpu}
    if late:
        late.sort()
        result |= {"p50_ms": late[len(late) // 2] * 1e3, "p99_ms": late[int(len(late) * 0.99)] * 1e3}
    print("result", json.dumps(result), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
