"""A process that runs many SSE readers on raw sockets with epoll.

Usage: python -m benchmarks.loadgen.sse_readers PORT TARGET READERS MESSAGES

The readers count marker bytes instead of parsing events, so that the server is the bottleneck. Each message contains
one marker. With --late, the marker is followed by the monotonic send time and a semicolon, and the result includes the
delivery latency. With --streams N, the readers are spread over N streams, and {} in TARGET is replaced by the stream's
index. The process prints `ready` when every reader has received its response head, and `result {...}` at the end.
"""

import argparse
import json
import select
import socket
import sys
import time

TIMEOUT_S = 40.0
MARKER = b"@"
SAMPLE_EVERY = 10
"""Latency is sampled on one in this many readers. Parsing every timestamp would cost more than the reads."""


def open_readers(port: int, target: str, count: int, streams: int) -> dict[int, socket.socket]:
    readers = {}
    for index in range(count):
        head = f"GET {target.format(index % streams)} HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\n\r\n"
        reader = socket.create_connection(("127.0.0.1", port), timeout=TIMEOUT_S)
        reader.sendall(head.encode())
        reader.setblocking(False)
        readers[reader.fileno()] = reader
    return readers


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("port", type=int)
    parser.add_argument("target")
    parser.add_argument("readers", type=int)
    parser.add_argument("messages", type=int, help="number of messages that each reader receives")
    parser.add_argument("--late", action="store_true", help="measure delivery latency")
    parser.add_argument("--streams", type=int, default=1)
    parser.add_argument("--limit", type=float, default=TIMEOUT_S, help="overall timeout in seconds")
    options = parser.parse_args()
    count: int = options.readers
    latencies_s: list[float] | None = [] if options.late else None
    deadline = time.monotonic() + options.limit
    readers = open_readers(options.port, options.target, count, options.streams)
    poll = select.epoll()
    for fd in readers:
        poll.register(fd, select.EPOLLIN)
    heads = dict.fromkeys(readers, b"")
    # Reuse one buffer. ``recv`` would allocate 256 KiB per call, which kept this process 99 % busy at 50,000 deliveries
    # per second and made it the source of the measured latency.
    buffer = memoryview(bytearray(1 << 18))
    delivered = 0
    expected = count * options.messages
    ended = 0.0
    is_ready = False
    cpu_start_s = 0.0
    while delivered < expected and (remaining_s := deadline - time.monotonic()) > 0:
        for fd, _ in poll.poll(remaining_s):
            data = bytes(buffer[: readers[fd].recv_into(buffer)])
            if not data:
                print(f"a reader was disconnected after {delivered} deliveries", file=sys.stderr)
                return 1
            if fd in heads:
                heads[fd] += data
                head, separator, data = heads[fd].partition(b"\r\n\r\n")
                if not separator:
                    continue
                if not head.startswith(b"HTTP/1.1 200 "):
                    print(head.decode(errors="replace"), file=sys.stderr)
                    return 1
                del heads[fd]
            delivered += data.count(MARKER)
            if latencies_s is not None and fd % SAMPLE_EVERY == 0:
                now = time.monotonic()
                stamps = [message.partition(b";") for message in data.split(MARKER)[1:]]
                # Skip a timestamp that is split across reads.
                latencies_s += [now - float(sent_at) for sent_at, terminator, _ in stamps if terminator]
        ended = time.monotonic()
        if not heads and not is_ready:
            is_ready = True
            cpu_start_s = time.process_time()
            print("ready", flush=True)
    result = {"delivered": delivered, "ended": ended, "cpu": time.process_time() - cpu_start_s}
    if latencies_s:
        latencies_s.sort()
        result |= {
            "p50_ms": latencies_s[len(latencies_s) // 2] * 1e3,
            "p99_ms": latencies_s[int(len(latencies_s) * 0.99)] * 1e3,
        }
    print("result", json.dumps(result), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
