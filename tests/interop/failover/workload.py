"""The client programs of a test, with one writer and one live reader for each stream."""

import contextlib
import itertools
import json
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx

from tests.interop.failover import clients
from tests.interop.failover.clients import Client
from tests.interop.failover.deployment import Deployment
from tests.support import npm
from tests.support.server_process import READY_TIMEOUT_S, Process

POLL_INTERVAL_S = 0.1
PROGRESS_MESSAGES = 3
UNLIMITED = 1_000_000


@dataclass(frozen=True)
class Cell:
    """One client's writer and reader of one stream. ``label`` is unique among the cells of that client."""

    client: Client
    label: str
    write_base_url: str
    read_base_url: str
    shard: int = 0

    def __str__(self) -> str:
        return f"{self.client.name}, {self.label}"


@dataclass(frozen=True)
class Status:
    """The application's view of a cell."""

    sent: int
    """The number of messages that the application has passed to the client."""
    received: list[int]
    oldest_write_in_flight: int | None
    """A number that identifies the oldest POST request without a response, if there is one."""
    is_writer_done: bool
    writer_errors: list[str]
    reader_errors: list[str]
    unhandled_rejections: Sequence[str] = ()

    @property
    def has_failed(self) -> bool:
        return bool(self.writer_errors or self.reader_errors)

    @property
    def has_received_last_message(self) -> bool:
        return self.sent - 1 in self.received

    @property
    def duplicates(self) -> list[int]:
        return [number for number, count in Counter(self.received).items() if count > 1]

    def describe_problems(self) -> list[str]:
        """Return the errors, and the differences between the messages that were sent and received."""
        problems = [f"writer: {error}" for error in dict.fromkeys(self.writer_errors)]
        problems += [f"reader: {error}" for error in dict.fromkeys(self.reader_errors)]
        problems += [f"unhandled rejection: {error}" for error in dict.fromkeys(self.unhandled_rejections)]
        expected = list(range(self.sent))
        if missing := set(expected) - set(self.received):
            problems.append(f"{len(missing)} of {self.sent} messages are missing, starting at {min(missing)}")
        if self.duplicates:
            problems.append(f"duplicates: {self.duplicates}")
        if not problems and self.received != expected:
            problems.append(f"out of order: {self.received}")
        return problems


class Workload:
    """The running client programs. A cell that has reported an error is exempt from waits, and fails ``check``."""

    def __init__(self, cells: Sequence[Cell], programs: dict[Client, Process]) -> None:
        self._cells = cells
        self._programs = programs
        self._finished: set[Cell] = set()

    @property
    def active_cells(self) -> list[Cell]:
        return [cell for cell in self._cells if cell not in self._finished]

    def exchange(self, build_command: Callable[[Client], dict[str, Any]]) -> dict[Cell, Status]:
        """Send a command to each program, and return the status of all cells."""
        for client, program in self._programs.items():
            program.write_stdin(json.dumps(build_command(client)) + "\n")
        responses = {}
        for client, program in self._programs.items():
            responses[client] = json.loads(program.wait_line("status ").removeprefix("status "))
            program.stdout_lines.clear()
        return {cell: Status(**responses[cell.client][cell.label]) for cell in self._cells}

    def poll(self) -> dict[Cell, Status]:
        return self.exchange(lambda _: {})

    def allow_messages(self, count: int = UNLIMITED) -> None:
        """Let each writer send up to ``count`` messages in total."""
        self.exchange(lambda _: {"limit": count})

    def wait_for_each(
        self, goal: str, predicate: Callable[[Cell, Status], bool], cells: Iterable[Cell] | None = None
    ) -> None:
        """Wait until each cell has satisfied the predicate once. The timeout only guards against hangs."""
        waiting = list(self.active_cells if cells is None else cells)
        start = time.monotonic()
        while waiting:
            statuses = self.poll()
            remaining = [cell for cell in waiting if not predicate(cell, statuses[cell])]
            elapsed_s = time.monotonic() - start
            if not remaining:
                print(f"waited {elapsed_s:.1f} s for the cells to {goal}; last: {waiting[0]}")
                return
            waiting = remaining
            assert elapsed_s < READY_TIMEOUT_S, f"{list(map(str, waiting))} did not {goal}\n{_report(statuses)}"
            time.sleep(POLL_INTERVAL_S)

    def wait_for_writes_in_flight(self, shard: int) -> None:
        """Wait until each writer on a shard has a request that stays unanswered from one poll to the next."""
        previous_writes: dict[Cell, int | None] = {}

        def is_blocked(cell: Cell, status: Status) -> bool:
            write = status.oldest_write_in_flight
            is_unanswered = write is not None and write == previous_writes.get(cell)
            previous_writes[cell] = write
            return status.has_failed or is_unanswered

        self.wait_for_each("send a write", is_blocked, [cell for cell in self.active_cells if cell.shard == shard])

    def wait_for_progress(self, messages: int = PROGRESS_MESSAGES) -> None:
        """Wait until each reader has received more than ``messages`` messages that were sent after this call."""
        before = self.poll()

        def has_progressed(cell: Cell, status: Status) -> bool:
            return status.has_failed or before[cell].sent + messages in status.received

        self.wait_for_each("make progress", has_progressed)

    def finish_writers(self, cells: Sequence[Cell]) -> None:
        """End the messages of these cells, and wait until their writers have returned."""
        self.exchange(lambda client: {"finish": [cell.label for cell in cells if cell.client == client]})
        self.wait_for_each("finish writing", lambda _, status: status.has_failed or status.is_writer_done, cells)
        self._finished.update(cells)

    def check(self, cells: Sequence[Cell] | None = None) -> None:
        """Finish the cells, and assert that none had an error and each reader has each message once and in order."""
        cells = self.active_cells if cells is None else cells
        self.finish_writers(cells)
        self.wait_for_each("catch up", lambda _, status: status.has_failed or status.has_received_last_message, cells)
        statuses = self.poll()
        report = _report({cell: statuses[cell] for cell in cells})
        assert not report, report


def _report(statuses: dict[Cell, Status]) -> str:
    """Return one line for each cell that has problems, or an empty string if there is none."""
    problems = {cell: status.describe_problems() for cell, status in statuses.items()}
    lines = [f"{cell}: {'; '.join(found)}" for cell, found in problems.items() if found]
    if not lines:
        return ""
    return "\n".join([f"{len(lines)} of {len(statuses)} cells have problems:", *lines])


@contextlib.contextmanager
def running_workload(deployment: Deployment, cells: Sequence[Cell]) -> Iterator[Workload]:
    """Create the streams and start the client programs. The writers send nothing until ``allow_messages``."""
    with contextlib.ExitStack() as stack:
        programs = {
            client: stack.enter_context(_running_program(client, deployment.folder, deployment.certificate))
            for client in dict.fromkeys(cell.client for cell in cells)
        }
        urls: dict[Client, dict[str, dict[str, str]]] = {client: {} for client in programs}
        with httpx.Client(base_url=deployment.nodes[0].url, timeout=READY_TIMEOUT_S, trust_env=False) as http:
            for number, cell in enumerate(cells):
                path = _choose_url_path(deployment, cell, f"{cell.client.name}-{number}")
                http.put(path, headers={"Content-Type": cell.client.content_type}).raise_for_status()
                urls[cell.client][cell.label] = {
                    "write_url": cell.write_base_url + path,
                    "read_url": cell.read_base_url + path,
                }
        for program in programs.values():
            program.wait_ready()
        workload = Workload(cells, programs)
        workload.exchange(lambda client: {"open": urls[client]})
        yield workload


def _choose_url_path(deployment: Deployment, cell: Cell, prefix: str) -> str:
    """Return the URL path of a stream that belongs to the cell's shard."""
    names = (f"{prefix}-{number}" for number in itertools.count())
    client = cell.client
    name = next(name for name in names if deployment.slots.shard_of(client.stream_template.format(name)) == cell.shard)
    return client.url_template.format(name)


@contextlib.contextmanager
def _running_program(client: Client, folder: Path, certificate: Path | None) -> Iterator[Process]:
    source = clients.HERE / client.program
    env = npm.environment() | {"no_proxy": "*"}
    if certificate is not None:
        env |= {"NODE_EXTRA_CA_CERTS": str(certificate), "SSL_CERT_FILE": str(certificate)}
    with contextlib.ExitStack() as stack:
        if source.suffix == ".py":
            command = [sys.executable, str(source)]
        else:
            workspace = npm.workspace(source, clients.HERE / "runner.mjs", project=client.npm_project)
            command = [*npm.commands()[0], str(stack.enter_context(workspace) / source.name)]
        process = Process(command, env, folder, folder / f"{client.name}.log", interactive=True)
        stack.callback(process.kill)
        yield process
