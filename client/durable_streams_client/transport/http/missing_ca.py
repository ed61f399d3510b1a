"""The detection of a client that was not given the CA of its servers."""

from collections.abc import Iterable

GRACE_PERIOD_S = 1.0
"""The time for a few more attempts, because a load balancer may choose another server for each."""
_UNKNOWN_ISSUER_TEXTS = ("unable to get local issuer certificate", "signed certificate in certificate chain")


class MissingCaDetector:
    """A record of the servers whose certificates come from an unknown CA.

    Use it only with the default CAs. They are loaded once, whereas the files of a ``Tls`` can change between attempts.
    """

    def __init__(self, urls: Iterable[str]) -> None:
        self._remaining_urls = set(urls)
        self._first_failure_s: float | None = None

    def detect(self, url: str, failure: str, now_s: float) -> bool:
        """Record a failed connection, and return whether no server is trusted, so that retrying is pointless."""
        if not any(text in failure for text in _UNKNOWN_ISSUER_TEXTS):
            return False
        self._remaining_urls.discard(url)
        if self._first_failure_s is None:
            self._first_failure_s = now_s
        return not self._remaining_urls and now_s - self._first_failure_s >= GRACE_PERIOD_S
