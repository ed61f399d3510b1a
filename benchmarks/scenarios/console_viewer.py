"""Responsiveness of the console's message viewer, with a large stream and with a fast live tail.

Chromium runs on the same machine as the node and the writer. A long task blocks the page for more than 50 ms. Input
latency is the time from a key press to the next paint; the browser reports it in steps of 8 ms, and from 16 ms up.
"""

import argparse
import contextlib
import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import httpx
from playwright.sync_api import Page, sync_playwright

from tests.e2e.chromium import find_chromium
from tests.support.server_process import running_server

MIB = 1024 * 1024
JSON = {"Content-Type": "application/json"}
APPENDS_PER_S = 200
KEY_INTERVAL_MS = 200

OBSERVE = """
window.samples = { longtask: [], event: [] };
for (const type of ["longtask", "event"]) {
  new PerformanceObserver((list) => {
    for (const entry of list.getEntries()) {
      if (type === "longtask" || entry.name === "keydown") samples[type].push(entry.duration);
    }
  }).observe({ type, durationThreshold: 16 });
}
performance.setResourceTimingBufferSize(100000);
"""
FETCHED_BYTES = """performance.getEntriesByType("resource")
  .filter((entry) => entry.name.includes("/v1/stream/"))
  .reduce((sum, entry) => sum + entry.decodedBodySize, 0)"""


def encode_batch(first: int, count: int) -> str:
    """Return a JSON array of ``count`` messages of about 130 bytes."""
    message = {
        "level": "info",
        "service": "checkout",
        "text": "payment authorized",
        "order": {"total": 42.5},
        "ok": True,
    }
    return json.dumps([{"seq": seq, **message} for seq in range(first, first + count)])


@contextlib.contextmanager
def writing(http: httpx.Client, url: str, messages_per_s: int) -> Iterator[None]:
    """Append at a fixed rate for the duration of the block, and print the rate achieved."""
    stop = threading.Event()
    batch_size = max(messages_per_s // APPENDS_PER_S, 1)

    def write() -> float:
        started = time.monotonic()
        count = 0
        while not stop.wait(max(started + count / messages_per_s - time.monotonic(), 0)):
            # After a stall, one larger append keeps the rate.
            due = max(int((time.monotonic() - started) * messages_per_s) - count, batch_size)
            http.post(url, headers=JSON, content=encode_batch(count, due)).raise_for_status()
            count += due
        return count / (time.monotonic() - started)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        print(f"  appended {writer.result():,.0f} messages/s")


def open_stream(page: Page, url: str) -> None:
    """Load the stream page, and print the time until it shows messages."""
    page.goto("about:blank")
    started = time.monotonic()
    page.goto(url)
    page.get_by_role("listbox").get_by_role("option").first.wait_for()
    print(f"  first messages after {time.monotonic() - started:.2f} s and {page.evaluate(FETCHED_BYTES) / MIB:.2f} MiB")


def measure(page: Page, keys: list[str], seconds: float) -> None:
    """Press ``keys`` in turn in the focused element, and print how the page responded."""
    page.evaluate("samples = { longtask: [], event: [] }")
    presses = 0
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        page.keyboard.press(keys[presses % len(keys)])
        presses += 1
        page.wait_for_timeout(KEY_INTERVAL_MS)
    samples = page.evaluate("samples")
    latencies_ms = sorted([16] * (presses - len(samples["event"])) + samples["event"])
    devtools = page.context.new_cdp_session(page)
    devtools.send("HeapProfiler.collectGarbage")
    heap = devtools.send("Runtime.getHeapUsage")
    print(f"  long tasks: {len(samples['longtask'])}, longest {max(samples['longtask'], default=0):.0f} ms")
    p50, p95 = (latencies_ms[len(latencies_ms) * percent // 100] for percent in (50, 95))
    print(f"  input latency of {presses} keys: p50 {p50:.0f} ms, p95 {p95:.0f} ms, max {latencies_ms[-1]:.0f} ms")
    read_mib = page.evaluate(FETCHED_BYTES) / MIB
    elements = page.evaluate("document.querySelectorAll('*').length")
    print(f"  heap {heap['usedSize'] / MIB:.1f} MiB, {elements} elements, {read_mib:.1f} MiB read")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--size-mib", type=int, default=1024, help="size of the large stream")
    parser.add_argument("--rate", type=int, default=2000, help="messages per second of the live tail")
    parser.add_argument("--seconds", type=float, default=20, help="duration of each measurement")
    options = parser.parse_args()

    with running_server() as server, httpx.Client(timeout=60) as http, sync_playwright() as playwright:
        url = server.stream("large")
        http.put(url, headers=JSON).raise_for_status()
        batch = encode_batch(0, 4000)
        for _ in range(options.size_mib * MIB // len(batch) + 1):
            http.post(url, headers=JSON, content=batch).raise_for_status()
        page = playwright.chromium.launch(executable_path=find_chromium()).new_page()
        page.add_init_script(OBSERVE)
        page_url = f"{server.url}/console/#/streams/large"

        print(f"Paging back through a stream of {options.size_mib} MiB")
        open_stream(page, page_url)
        page.get_by_role("listbox").focus()
        measure(page, ["Home", "PageDown"], options.seconds)

        print(f"Typing a filter during a live tail of {options.rate} messages/s")
        open_stream(page, page_url)
        page.get_by_role("searchbox").focus()
        with writing(http, url, options.rate):
            measure(page, [*"pay", *["Backspace"] * 3], options.seconds)
        print(f"  status at the end: {page.get_by_role('status', name='Live tail').inner_text()}")


if __name__ == "__main__":
    main()
