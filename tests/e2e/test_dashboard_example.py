"""Browser test of ``examples/dashboard``: exact totals after kills, the layout on a phone, and the connection state."""

import asyncio
import json
import os
import re
import signal
from pathlib import Path

import pytest

from durable_streams_client import Client
from tests.e2e import examples
from tests.e2e.devtools import Tab, running_browser
from tests.e2e.test_ai_chat import save_screenshot
from tests.support.cluster_process import free_base_port, running_cluster
from tests.support.server_process import LOOPBACK, Process

pytestmark = pytest.mark.nightly(part="browser")

DEVICES = ("boiler", "compressor", "freezer", "pump")
SENT_COLUMN = 1
COUNTED_COLUMN = 2
TABLE = """[...document.querySelectorAll('tbody tr')].map(
    (row) => [...row.cells].map((cell) => cell.textContent.replaceAll(',', ''))
)"""
STATUS = "document.getElementById('connection')?.textContent"
WIDTH_WITH_LARGE_NUMBERS = """
    for (const cell of document.querySelectorAll('b, td + td')) cell.textContent = '9,999,999'
    document.documentElement.scrollWidth
"""
PHONE_WIDTH = 360
TOTALS = "[...document.querySelectorAll('section > b')].map((total) => total.textContent)"
UNKNOWN = "\N{EN DASH}"
SENT_TOTAL = "Number(document.getElementById('sent').textContent.replaceAll(',', ''))"
POINT_COUNT = "document.querySelector('polyline').points.length"
CHART_HEIGHTS = "[...document.querySelectorAll('polyline')].flatMap((line) => [...line.points].map(({ y }) => y))"
PROXY_WITHOUT_BACKEND = """
    const realFetch = fetch
    window.fetch = async (...request) =>
        window.isBackendUp ? realFetch(...request) : new Response('404 page not found', {status: 404})
"""


@pytest.fixture(scope="module")
def example_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return examples.build_example("dashboard", tmp_path_factory.mktemp("example"))


def run_kill_command(process: Process, name: str) -> int:
    """Kill a process with the newest command that the example has printed for it, and return its ID."""
    line = next(line for line in reversed(process.stdout_lines) if name in line and "kill -9" in line)
    pid = int(line.partition("kill -9")[2].split()[0])
    os.kill(pid, signal.SIGKILL)
    return pid


def kill_nodes(process: Process) -> None:
    """Kill all nodes, by the process IDs that the example has printed."""
    for pid in re.findall(r" pid (\d+)", "".join(process.stdout_lines)):
        os.kill(int(pid), signal.SIGKILL)


async def wait_for_progress(tab: Tab, column: int) -> None:
    """Wait until every device's number in a column has grown by more than one batch of readings."""
    await tab.wait_until(f"{TABLE}.length === {len(DEVICES)}")
    targets = [int(row[column]) + 20 for row in await tab.evaluate(TABLE)]
    await tab.wait_until(f"{TABLE}.every((row, index) => Number(row[{column}]) > {targets}[index])")


async def stop_device(client: Client, name: str) -> list[str]:
    """Close a device's stream, and return the table row that matches its readings."""
    stream = client.stream(f"dashboard/devices/{name}")
    await stream.close()
    readings = (await stream.read_all()).json()
    assert [reading["number"] for reading in readings] == list(range(1, len(readings) + 1))
    energy_wh = sum(reading["energy_wh"] for reading in readings)
    return [name, str(len(readings)), str(len(readings)), str(energy_wh)]


async def test_totals_equal_acknowledged_readings_after_kills(example_dir: Path, tmp_path: Path) -> None:
    base_port = free_base_port(3)
    targets = ",".join(f"{LOOPBACK}:{base_port + 10 * node + 1}" for node in range(3))
    with examples.launch_example(example_dir, {}, "--nodes=3", f"--base-port={base_port}") as (process, url):
        async with running_browser(tmp_path) as browser, Client(targets) as client:
            tab = await browser.open_tab()
            await tab.navigate(url)
            await wait_for_progress(tab, COUNTED_COLUMN)

            run_kill_command(process, "leader")
            await wait_for_progress(tab, COUNTED_COLUMN)

            run_kill_command(process, "aggregator")
            await wait_for_progress(tab, SENT_COLUMN)
            process.write_stdin("\n")
            await asyncio.to_thread(process.wait_line, "kill the aggregator")
            await wait_for_progress(tab, COUNTED_COLUMN)

            expected = [await stop_device(client, name) for name in DEVICES]
            await tab.wait_until(f"JSON.stringify({TABLE}) === JSON.stringify({json.dumps(expected)})")
            assert await tab.evaluate("document.querySelector('polyline.counted').points.length") > 0
        assert "Traceback" not in process.stderr, process.stderr


async def test_page_fits_a_phone_and_shows_an_outage(example_dir: Path, tmp_path: Path) -> None:
    with running_cluster(folder=tmp_path / "nodes") as cluster, examples.serve_example(example_dir, cluster, {}) as url:
        async with running_browser(tmp_path) as browser:
            tab = await browser.open_tab()
            await tab.call(
                "Emulation.setDeviceMetricsOverride", width=PHONE_WIDTH, height=800, deviceScaleFactor=1, mobile=True
            )
            await tab.navigate(url)
            await wait_for_progress(tab, COUNTED_COLUMN)
            assert await tab.evaluate(STATUS) == ""

            pids = cluster.pids.values()
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            try:
                await tab.wait_until(f"{STATUS}.startsWith('Reconnecting')")
            finally:
                for pid in pids:
                    os.kill(pid, signal.SIGCONT)
            await tab.wait_until(f"{STATUS} === ''")
            await wait_for_progress(tab, COUNTED_COLUMN)

            assert await tab.evaluate(WIDTH_WITH_LARGE_NUMBERS) == PHONE_WIDTH


async def test_reload_during_an_outage_shows_no_totals_until_enter(example_dir: Path, tmp_path: Path) -> None:
    with examples.launch_example(example_dir, {}, "--nodes=3", f"--base-port={free_base_port(3)}") as (process, url):
        async with running_browser(tmp_path) as browser:
            tab = await browser.open_tab()
            await tab.navigate(url)
            await wait_for_progress(tab, COUNTED_COLUMN)
            assert list(example_dir.parent.glob("*/data/examples/dashboard/3x1")), "the directory names its example"

            kill_nodes(process)
            await tab.wait_until(f"{STATUS} === 'Reconnecting…'")
            await asyncio.to_thread(process.wait_line, ".*no node is running")
            await tab.navigate(url)
            await tab.wait_until(f"{STATUS} === 'Reconnecting…'")
            assert await tab.evaluate(TOTALS) == [UNKNOWN] * 3

            process.write_stdin("\n")
            await wait_for_progress(tab, COUNTED_COLUMN)
            await tab.wait_until(f"{STATUS} === ''")


async def test_page_waits_for_its_backend_behind_a_proxy(example_dir: Path, tmp_path: Path) -> None:
    with examples.launch_example(example_dir, {}, f"--base-port={free_base_port(1)}") as (_, url):
        async with running_browser(tmp_path) as browser:
            tab = await browser.open_tab()
            await tab.call("Page.enable")
            await tab.call("Page.addScriptToEvaluateOnNewDocument", source=PROXY_WITHOUT_BACKEND)
            await tab.navigate(url)
            await tab.wait_until(f"{STATUS} === 'Reconnecting…'")

            await tab.evaluate("window.isBackendUp = true")
            await wait_for_progress(tab, COUNTED_COLUMN)
            assert await tab.evaluate(STATUS) == ""


async def test_reset_restarts_the_totals_and_keeps_the_chart_in_its_box(example_dir: Path, tmp_path: Path) -> None:
    base_port = free_base_port(1)
    with examples.launch_example(example_dir, {}, f"--base-port={base_port}") as (process, url):
        async with running_browser(tmp_path) as browser, Client(f"{LOOPBACK}:{base_port + 1}") as client:
            tab = await browser.open_tab(url)
            await wait_for_progress(tab, COUNTED_COLUMN)
            await tab.wait_until(f"{SENT_TOTAL} > 400 && {POINT_COUNT} > 0")
            await client.delete_prefix("dashboard/")
            await tab.wait_until(f"{SENT_TOTAL} < 200")
            await tab.wait_until(f"{POINT_COUNT} > {await tab.evaluate(POINT_COUNT)}")
            await save_screenshot(tab, "dashboard-reset")
            assert [y for y in await tab.evaluate(CHART_HEIGHTS) if not 0 <= y <= 1] == []

            await wait_for_progress(tab, COUNTED_COLUMN)
            expected = [await stop_device(client, name) for name in DEVICES]
            await tab.wait_until(f"JSON.stringify({TABLE}) === JSON.stringify({json.dumps(expected)})")
        assert "Traceback" not in process.stderr, process.stderr


async def test_chart_spreads_the_events_of_a_stall_over_its_duration(example_dir: Path, tmp_path: Path) -> None:
    with examples.launch_example(example_dir, {}, f"--base-port={free_base_port(1)}") as (_, url):
        async with running_browser(tmp_path) as browser:
            tab = await browser.open_tab(url)
            await tab.wait_until(f"document.querySelector('polyline') && {POINT_COUNT} > 0")
            await tab.evaluate("for (const end = Date.now() + 8000; Date.now() < end; );")
            await tab.wait_until(f"{POINT_COUNT} >= {await tab.evaluate(POINT_COUNT) + 6}")
            # The devices send at most 144 events per second, and about 600 during the stall.
            assert await tab.evaluate("Number(document.getElementById('peak').textContent)") < 250


async def test_ctrl_c_with_an_open_page_prints_no_traceback(example_dir: Path, tmp_path: Path) -> None:
    with examples.launch_example(example_dir, {}, f"--base-port={free_base_port(1)}") as (process, url):
        async with running_browser(tmp_path) as browser:
            await wait_for_progress(await browser.open_tab(url), COUNTED_COLUMN)
            errors = await asyncio.to_thread(examples.press_ctrl_c, process)
    assert "Traceback" not in errors, errors
