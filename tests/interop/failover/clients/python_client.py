"""Appends and a live read with the PyPI package durable-streams. ``runner.mjs`` describes the commands."""

import json
import sys
import threading
import time
from typing import Any

import durable_streams as official

MESSAGE_INTERVAL_S = 0.2


class Session:
    """The writer and the reader of one stream, each in its own thread."""

    def __init__(self, write_url: str, read_url: str) -> None:
        self.limit = 0
        self.is_finishing = False
        self._sent = 0
        self._received: list[int] = []
        self._write_in_flight: int | None = None
        self._writer_errors: list[str] = []
        self._reader_errors: list[str] = []
        self._writer = threading.Thread(target=self._write, args=(write_url,), daemon=True)
        self._writer.start()
        threading.Thread(target=self._read, args=(read_url,), daemon=True).start()

    def status(self) -> dict[str, Any]:
        is_writer_done = not self._writer.is_alive()  # Read first, so that the other fields are final if it is true.
        return {
            "sent": self._sent,
            "received": list(self._received),
            "oldest_write_in_flight": self._write_in_flight,
            "is_writer_done": is_writer_done,
            "writer_errors": list(self._writer_errors),
            "reader_errors": list(self._reader_errors),
        }

    def _write(self, url: str) -> None:
        try:
            with official.DurableStream.connect(url) as handle:
                while not self.is_finishing:
                    if self._sent < self.limit:
                        self._append_next(handle)
                    time.sleep(MESSAGE_INTERVAL_S)
        except Exception as error:
            self._writer_errors.append(repr(error))

    def _append_next(self, handle: official.DurableStream) -> None:
        number = self._sent
        self._sent += 1
        self._write_in_flight = number
        try:
            handle.append({"number": number})
        finally:
            self._write_in_flight = None

    def _read(self, url: str) -> None:
        try:
            with official.stream(url, offset="-1", live="long-poll") as response:
                for message in response.iter_json():
                    self._received.append(message["number"])
        except Exception as error:
            self._reader_errors.append(repr(error))


def main() -> None:
    sessions: dict[str, Session] = {}
    limit = 0
    print("ready for commands", flush=True)
    for line in sys.stdin:
        command = json.loads(line)
        for name, urls in command.get("open", {}).items():
            sessions[name] = Session(**urls)
        limit = command.get("limit", limit)
        for session in sessions.values():
            session.limit = limit
        for name in command.get("finish", []):
            sessions[name].is_finishing = True
        statuses = {name: session.status() for name, session in sessions.items()}
        print("status", json.dumps(statuses), flush=True)


if __name__ == "__main__":
    main()
