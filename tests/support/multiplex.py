"""A client of multiplexed reads for tests that call the ASGI application directly."""

import json
from base64 import b64decode
from typing import Any, NamedTuple

from tests.support.asgi import Exchange

URL = "/v1/stream/?live=sse"


class Event(NamedTuple):
    name: str
    label: str
    data: str

    @property
    def fields(self) -> dict[str, Any]:
        fields: dict[str, Any] = json.loads(self.data)
        return fields


def parse_events(body: bytes) -> list[Event]:
    """Return the events of an SSE body, without its comments."""
    events = []
    for block in body.decode().split("\n\n"):
        fields = [line.split(":", 1) for line in block.split("\n") if line and not line.startswith(":")]
        if fields:
            (name,), (label,) = ([value.strip() for key, value in fields if key == each] for each in ("event", "id"))
            data = "\n".join(value.removeprefix(" ") for key, value in fields if key == "data")
            events.append(Event(name, label, data))
    return events


class MultiplexedRead(Exchange):
    """One request, which starts at once."""

    def __init__(self, app: Any, *streams: str | dict[str, Any], token: str = "", **body: Any) -> None:
        entries = [{"url": stream} if isinstance(stream, str) else stream for stream in streams]
        headers = [(b"authorization", f"Bearer {token}".encode())] if token else []
        super().__init__("POST", URL.encode(), headers, [json.dumps({"streams": entries, **body}).encode()])
        self.start(app)

    def events(self, label: str | None = None, name: str | None = None) -> list[Event]:
        """Return the events so far, optionally only those with a label or a name."""
        return [each for each in parse_events(self.body) if label in (None, each.label) and name in (None, each.name)]

    def names(self, label: str) -> list[str]:
        return [event.name for event in self.events(label)]

    def text(self, label: str) -> str:
        return "".join(event.data for event in self.events(label, "data"))

    def binary(self, label: str) -> bytes:
        return b"".join(b64decode(event.data) for event in self.events(label, "data"))

    def errors(self, label: str) -> list[tuple[int, bool]]:
        return [(event.fields["status"], event.fields["retrying"]) for event in self.events(label, "error")]

    def offset(self, label: str) -> str:
        offset: str = self.events(label, "control")[-1].fields["streamNextOffset"]
        return offset

    def resume_entries(self) -> list[dict[str, str]]:
        """Return the ``streams`` with which to resume the request's only prefix. Their labels are their URLs."""
        known: dict[str, dict[str, str]] = {}
        for event in self.events():
            url = event.label.partition(" ")[2]
            if event.name == "created":
                known[url] = {"url": url, "streamId": event.fields["streamId"], "offset": event.fields["offset"]}
            elif event.name == "deleted" or (event.name == "control" and event.fields.get("streamClosed")):
                known.pop(url, None)
            elif event.name == "control" and url in known:
                known[url]["offset"] = event.fields["streamNextOffset"]
        return list(known.values())

    async def close(self) -> None:
        self.disconnect()
        self.resume_reading()
        await self.finish()
