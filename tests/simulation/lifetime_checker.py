"""The checker of one stream whose lifetime a client changes."""

from collections.abc import Sequence
from dataclasses import dataclass

from durable_streams_cluster.api.interface import StreamInfo


@dataclass(frozen=True)
class Change:
    """A request that sets a lifetime. With the default values, it is the creation of a stream that never expires."""

    ttl_s: int | None = None
    expires_at_ms: int | None = None
    metadata: str | None = None
    sent_s: float = 0.0
    logged_count: int = 0
    """The length of ``Observer.logged_wall_ms`` when the request was sent."""

    @property
    def kind(self) -> str:
        if self.ttl_s is not None:
            return "TTL"
        return "never" if self.expires_at_ms is None else "expiry time"


class LifetimeChecker:
    """The lifetimes that one incarnation of a stream may have. Each method raises AssertionError on a violation.

    The stream's only client sends one change at a time, and never renews a TTL. The lifetime is therefore that of the
    last acknowledged change, or that of any change with an unknown outcome, which can be applied at any later time.
    """

    def __init__(self, info: StreamInfo, logged_wall_ms: Sequence[int], early_fraction: float) -> None:
        """Start with a new stream that never expires.

        Args:
            info: The new stream.
            logged_wall_ms: The growing list of the wall times in its shard's log. Clocks are skewed and jump, so an
                expiry time has passed only if a leader has logged it or a later time.
            early_fraction: The fraction of its TTL by which a stream may expire early, because of fast clocks.
        """
        self.path = info.path
        self.stream_id = info.stream_id
        self.is_gone = False
        self.acknowledged = Change()
        self.unknown: list[Change] = []
        self.versions = [info.metadata_version]
        """The metadata versions that acknowledged changes have produced. All but the last are outdated."""
        self._metadata = info.user_metadata
        self._logged_wall_ms = logged_wall_ms
        self._early_fraction = early_fraction

    @property
    def candidates(self) -> list[Change]:
        """The changes that may determine the lifetime, now or later."""
        return [self.acknowledged, *self.unknown]

    def on_acknowledged(self, change: Change, if_match: str | None, version: str) -> None:
        assert not self.is_gone, f"{self.path} was gone, but accepted {change}"
        assert if_match not in self.versions[:-1], f"{self.path} accepted {change} with an outdated If-Match"
        self.acknowledged = change
        if change.metadata is not None:
            self._metadata = change.metadata
            self.versions.append(version)

    def on_version_mismatch(self, if_match: str | None) -> None:
        assert not self.is_gone, f"{self.path} was gone, but has a metadata version"
        may_be_outdated = if_match in self.versions[:-1] or any(change.metadata for change in self.unknown)
        assert may_be_outdated, f"{self.path} rejected its current metadata version {if_match}"

    def on_found(self, info: StreamInfo) -> None:
        """Check the response to a HEAD request that no change overlapped."""
        assert not self.is_gone, f"{self.path} was gone, but came back as {info}"
        assert info.stream_id == self.stream_id, f"{self.path} was replaced by {info}"
        lifetimes = [(change.ttl_s, change.expires_at_ms) for change in self.candidates]
        assert (info.ttl_s, info.expires_at_ms) in lifetimes, f"{info} has none of the lifetimes {self.candidates}"
        values = [self._metadata, *(change.metadata for change in self.unknown)]
        assert info.user_metadata in values, f"{info} has none of the metadata values {values}"

    def on_missing(self, now_s: float) -> None:
        """Check a response that reports the stream as missing."""
        may_be_gone = self.is_gone or any(self._may_have_ended(change, now_s) for change in self.candidates)
        assert may_be_gone, f"{self.path} expired early, by {now_s:.3f} s: its lifetime is one of {self.candidates}"
        self.is_gone = True

    def _may_have_ended(self, change: Change, now_s: float) -> bool:
        if change.ttl_s is not None:
            return now_s >= change.sent_s + change.ttl_s * (1 - self._early_fraction)
        if change.expires_at_ms is not None:
            return any(wall_ms >= change.expires_at_ms for wall_ms in self._logged_wall_ms[change.logged_count :])
        return False
