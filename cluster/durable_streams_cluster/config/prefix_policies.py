"""Stream policies by path prefix: TTL, size limit, retention and compaction.

The text form is a comma-separated list of ``PREFIX RULE=VALUE ...``, for example ``logs/ retain-age=7d, tmp/ ttl=60s``.
The prefix ``*`` matches every path. Only the longest matching prefix applies; rules are not inherited.

The TTL and size limit are recorded in the command that creates a stream. Retention is enforced by the leader from its
current configuration, so a change also affects existing streams.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import starmap
from urllib.parse import quote, unquote

from durable_streams_cluster.common.limits import CLIENT_DATA_PREFIXES, MAX_TTL_S, RESERVED_PREFIX, Limits
from durable_streams_cluster.config.value_types import parse_duration
from durable_streams_common.parsing import parse_size

MAX_CACHED_PATHS = 10_000
_DAY_S = 24 * 3600
_SEPARATOR = re.compile(r"[\s,=]")
_INVALID_ESCAPE = re.compile(r"%(?![0-9A-Fa-f]{2})")
_CONTROL = re.compile(r"[\x00-\x1f\x7f]")


@dataclass(frozen=True, slots=True)
class Policy:
    """The rules for one prefix. None means that the rule is not set."""

    ttl_s: int | None = None
    """Default TTL of streams created without ``Stream-TTL`` or ``Stream-Expires-At``."""
    max_bytes: int | None = None
    """Size limit, fixed when the stream is created. Appends beyond it are rejected."""
    retain_bytes: int | None = None
    """Retention by size: the oldest appends are trimmed from a larger stream."""
    retain_age_s: int | None = None
    """Retention by age: older appends are trimmed."""
    event_offsets: int | None = None
    """If 0 (``off``), offsets are not injected: HTTP readers get Durable State events exactly as they were appended."""

    validate_state_events: int | None = None
    """If 1 (``on``), an append to a JSON stream is rejected unless all its messages are Durable State change events."""
    compact_state: int | None = None
    """Growth in bytes that triggers compaction of a stream of change events, which drops superseded events."""
    reuse_deleted_paths: int | None = None
    """If 1 (``on``), a stream can be created at the path of a deleted stream that has forks, against PROTOCOL 4.2."""

    @property
    def injects_event_offsets(self) -> bool:
        """Whether HTTP readers get each Durable State event with its offset inserted. This is the default."""
        return self.event_offsets != 0

    @property
    def has_retention(self) -> bool:
        """Whether a retention rule is set."""
        return self.retain_bytes is not None or self.retain_age_s is not None


NO_POLICY = Policy()


@dataclass(frozen=True, slots=True)
class Policies:
    """The policies of a node, by prefix."""

    by_prefix: Mapping[str, Policy]
    _cache: dict[str, Policy] = field(default_factory=dict, init=False, repr=False, compare=False)

    def __bool__(self) -> bool:
        return bool(self.by_prefix)

    @property
    def retention_prefixes(self) -> tuple[str, ...]:
        """The prefixes that have a retention rule."""
        return tuple(prefix for prefix, policy in self.by_prefix.items() if policy.has_retention)

    @property
    def compaction_prefixes(self) -> tuple[str, ...]:
        """The prefixes whose streams are compacted."""
        return tuple(prefix for prefix, policy in self.by_prefix.items() if policy.compact_state is not None)

    @property
    def has_age_retention(self) -> bool:
        """Whether any prefix has retention by age."""
        return any(policy.retain_age_s is not None for policy in self.by_prefix.values())

    def for_path(self, path: str) -> Policy:
        """Return the policy of the longest prefix of ``path``.

        Only the TTL and the size limit apply to internal streams with client data, because trimming would corrupt
        them. The server's own internal streams have no policy.
        """
        if path.startswith(RESERVED_PREFIX):
            if path.startswith(CLIENT_DATA_PREFIXES):
                public = self.for_path(path.removeprefix(RESERVED_PREFIX))
                return Policy(ttl_s=public.ttl_s, max_bytes=public.max_bytes)
            return NO_POLICY
        policy = self._cache.get(path)
        if policy is None:
            longest = max((prefix for prefix in self.by_prefix if path.startswith(prefix)), key=len, default=None)
            policy = NO_POLICY if longest is None else self.by_prefix[longest]
            if len(self._cache) >= MAX_CACHED_PATHS:
                self._cache.clear()
            self._cache[path] = policy
        return policy


def _parse_whole_seconds(text: str) -> int:
    seconds = parse_duration(text, max_days=MAX_TTL_S // _DAY_S)
    if seconds != int(seconds):
        raise ValueError(f"{text!r} must be whole seconds")
    return int(seconds)


def _parse_on_off(text: str) -> int:
    if text not in ("on", "off"):
        raise ValueError(f"{text!r} must be on or off")
    return int(text == "on")


_RULES: Mapping[str, tuple[str, Callable[[str], int]]] = {
    "ttl": ("ttl_s", _parse_whole_seconds),
    "max-bytes": ("max_bytes", parse_size),
    "retain-bytes": ("retain_bytes", parse_size),
    "retain-age": ("retain_age_s", _parse_whole_seconds),
    "event-offsets": ("event_offsets", _parse_on_off),
    "validate-state-events": ("validate_state_events", _parse_on_off),
    "compact-state": ("compact_state", parse_size),
    "reuse-deleted-paths": ("reuse_deleted_paths", _parse_on_off),
}


def parse_policies(text: str) -> Policies:
    """Parse the text form. Prefixes are percent-encoded and have no leading slash. Raises ValueError."""
    if not text.strip():
        return Policies({})
    policies: dict[str, Policy] = {}
    for item in text.split(","):
        raw_prefix, *rules = item.split() or [""]
        prefix = _parse_prefix(raw_prefix)
        if prefix in policies:
            raise ValueError(f"duplicate prefix {raw_prefix!r}")
        policies[prefix] = _parse_policy(raw_prefix, rules)
    return Policies(policies)


def format_policies(tables: Mapping[str, Mapping[str, object]]) -> str:
    """Convert TOML tables of rules, keyed by prefix, to the text form. Raises ValueError if that is ambiguous."""
    for prefix, rules in tables.items():
        if not prefix:
            raise ValueError("prefix must not be empty; use * to match every path")
        if separator := _SEPARATOR.search(prefix):
            raise ValueError(f"{prefix!r} contains {separator[0]!r}; percent-encode it as {quote(separator[0])}")
        for rule, value in rules.items():
            if _SEPARATOR.search(rule):
                raise ValueError(f"{prefix!r}: unknown rule {rule!r}; expected one of {', '.join(_RULES)}")
            if separator := _SEPARATOR.search(str(value)):
                raise ValueError(
                    f"{prefix!r}: {rule}: {value!r} contains {separator[0]!r}; use one value without spaces"
                )
    return ", ".join(" ".join([prefix, *starmap(_format_rule, rules.items())]) for prefix, rules in tables.items())


def _format_rule(rule: str, value: object) -> str:
    if isinstance(value, bool):
        value = "on" if value else "off"
    return f"{rule}={value}"


def _parse_prefix(raw_prefix: str) -> str:
    """Decode a prefix, and check that it can match a path that ``http_api.paths`` accepts."""
    if not raw_prefix or "=" in raw_prefix:
        raise ValueError(
            f"{raw_prefix!r} is not a prefix; use PREFIX RULE=VALUE, as in logs/ retain-age=7d, or * for every path"
        )
    if raw_prefix == "*":
        return ""
    if "*" in raw_prefix:
        raise ValueError(f"{raw_prefix!r}: wildcards are not supported; use a plain prefix, or %2A for a literal *")
    if _INVALID_ESCAPE.search(raw_prefix):
        raise ValueError(f"{raw_prefix!r} has a '%' that is not followed by two hexadecimal digits; encode % as %25")
    try:
        prefix = unquote(raw_prefix, errors="strict")
    except UnicodeDecodeError:
        raise ValueError(f"{raw_prefix!r} is not valid UTF-8 after percent-decoding") from None
    if prefix.startswith("/"):
        raise ValueError(
            f"{raw_prefix!r} must not start with a slash; prefixes are relative to /v1/stream/, as in logs/"
        )
    if reason := _unmatchable_reason(prefix):
        raise ValueError(f"{raw_prefix[:1024]!r} can never match: no stream path {reason}")
    return prefix


def _unmatchable_reason(prefix: str) -> str | None:
    """Return the reason why no valid path can start with ``prefix``, or None if one can."""
    if _CONTROL.search(prefix):
        return "has a control character"
    *segments, last_segment = prefix.split("/")
    if "" in segments:
        return "has an empty segment ('//')"
    if "." in segments or ".." in segments:
        return "has a '.' or '..' segment"
    if segments[:1] == ["__ds"]:
        return "is under __ds, which is reserved"
    if len(prefix.encode()) + (not last_segment) > (max_bytes := Limits().max_path_bytes):
        return f"is longer than {max_bytes} bytes"
    return None


def _parse_policy(raw_prefix: str, rules: list[str]) -> Policy:
    if not rules:
        raise ValueError(f"{raw_prefix!r} needs at least one rule: {', '.join(_RULES)}")
    fields: dict[str, int] = {}
    for rule in rules:
        name, _, value = rule.partition("=")
        if name not in _RULES:
            raise ValueError(f"{raw_prefix!r}: unknown rule {name!r}; expected one of {', '.join(_RULES)}")
        field, parse = _RULES[name]
        if field in fields:
            raise ValueError(f"{raw_prefix!r}: duplicate rule {name}")
        try:
            fields[field] = parse(value)
        except ValueError as error:
            raise ValueError(f"{raw_prefix!r}: {name}: {error}") from None
    policy = Policy(**fields)
    if policy.compact_state is not None and policy.has_retention:
        raise ValueError(
            f"{raw_prefix!r}: compact-state cannot be combined with retain-bytes or retain-age, "
            "which would drop live rows"
        )
    return policy
