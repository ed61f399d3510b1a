"""Detection of the 404 that a reverse proxy sends while it has no route (docs/reference/errors.md#a-proxys-404).

1. A 404 is bare if it has neither a JSON content type nor ``Cache-Control: no-store``. This project sends no such 404.
2. Once this project's server has responded to a client, a bare 404 counts as a 502.
3. After a request has got only bare 404s for 60 seconds, the 404 is reported, because it may be deliberate.
"""

import re
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import NamedTuple

MAX_OUTAGE_S = 60.0
REPORT_LIFETIME_S = 300.0
"""The lifetime of a reported 404. Without it, a reader that alternates between two requests would never end."""
MAX_OUTAGES = 10_000
"""Beyond this number of requests, the detector forgets the one whose last bare 404 is the oldest."""
MISSING_ROUTE_TEXT = "a proxy has responded with status 404, probably because the server is restarting"

_JSON_TYPE = re.compile(r"application/([^;]+\+)?json\s*(;|$)", re.IGNORECASE)
_NO_STORE = re.compile(r"\bno-store\b", re.IGNORECASE)


def is_bare_not_found(status: int, headers: Mapping[str, str]) -> bool:
    """Return whether a response is a bare 404. ``headers`` is keyed by lower-case name."""
    if status != 404:
        return False
    is_json = _JSON_TYPE.match(headers.get("content-type", ""))
    is_no_store = _NO_STORE.search(headers.get("cache-control", ""))
    return not is_json and not is_no_store


class _Outage(NamedTuple):
    """The times of the first and the last of a request's consecutive bare 404s."""

    first_at_s: float
    last_at_s: float

    def has_expired(self, now_s: float) -> bool:
        """Return whether the request has not been repeated for so long that its next bare 404 starts a new outage."""
        was_reported = self.last_at_s - self.first_at_s >= MAX_OUTAGE_S
        return now_s - self.last_at_s >= (REPORT_LIFETIME_S if was_reported else MAX_OUTAGE_S)


class MissingRouteDetector:
    """The state of the rule for one client."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._is_server_known = False
        self._outages: OrderedDict[tuple[str, str], _Outage] = OrderedDict()

    @property
    def is_server_known(self) -> bool:
        """Whether ``confirm_server`` has been called."""
        return self._is_server_known

    def confirm_server(self) -> None:
        """Record that this project's server has responded, which proves that the URL is right."""
        self._is_server_known = True

    def detect(self, method: str, path: str, status: int, headers: Mapping[str, str]) -> bool:
        """Record a response, and return whether it counts as a 502.

        Pass every response to a request, because any other response ends its outage. ``path`` has no query.
        """
        key = (method, path)
        previous = self._outages.pop(key, None)
        if not self._is_server_known or not is_bare_not_found(status, headers):
            return False

        now_s = self._now_s()
        first_at_s = now_s
        if previous is not None and not previous.has_expired(now_s):
            first_at_s = previous.first_at_s
        self._outages[key] = _Outage(first_at_s, now_s)
        if len(self._outages) > MAX_OUTAGES:
            self._outages.popitem(last=False)
        return now_s - first_at_s < MAX_OUTAGE_S
