"""The attack scenarios by name: their groups of hostile connections and the write load on the hot stream."""

from typing import Any

PAGES, PAGE_APPENDS, PAGE_BYTES = "attack/pages", 24_000, 1_000
SMALL, SMALL_APPENDS, SMALL_BYTES = "attack/small", 60_000, 100
LARGE, LARGE_APPENDS, LARGE_BYTES = "attack/large", 5, 16 * 1024 * 1024
HOT, CONTROL = "attack/hot", "attack/control"
START = "-1"

Group = dict[str, Any]


def spread_offsets(generation: str, size: int, appends: int, count: int) -> list[str]:
    """Return ``count`` distinct offsets in the first two thirds of a stream of equally sized appends."""
    step = max(1, appends * 2 // 3 // count)
    return [START, *(f"{generation}_{size * step * index:016d}" for index in range(1, count))]


def reader_group(name: str, count: int, targets: list[list[str]], drip_interval_s: float = 0.0) -> Group:
    return {"kind": "reader", "name": name, "count": count, "targets": targets, "every_s": drip_interval_s}


def read_targets(path: str, offsets: list[str]) -> list[list[str]]:
    """Return one read target per offset, alternating between catch-up and SSE reads."""
    modes = ("", "&live=sse")
    return [[path, f"offset={offset}{modes[index % 2]}"] for index, offset in enumerate(offsets)]


def half_open_groups(count: int) -> list[Group]:
    kinds = {"request-line": 0.2, "headers": 0.3, "many-headers": 0.1, "no-body": 0.2, "dribble": 0.2}
    return [{"kind": kind, "count": round(count * fraction), "every_s": 2.0} for kind, fraction in kinds.items()]


def all_scenarios(count: int, generation: str) -> dict[str, list[Group]]:
    """Return every scenario for ``count`` hostile readers. The acceptance test uses 500."""
    same_page = [[PAGES, "offset=-1"], [PAGES, "offset=-1&live=sse"], [PAGES, "offset=-1&live=long-poll"]]
    hot = [[HOT, "offset=now&live=sse"]]
    pages = read_targets(PAGES, spread_offsets(generation, PAGE_BYTES, PAGE_APPENDS, count))
    small = read_targets(SMALL, spread_offsets(generation, SMALL_BYTES, SMALL_APPENDS, count))
    large = read_targets(LARGE, spread_offsets(generation, LARGE_BYTES, LARGE_APPENDS, LARGE_APPENDS)) * 2
    huge_heads = [{"kind": "huge-head", "count": 8}]
    return {
        "baseline": [],
        "hot-100B": [reader_group("hot-100B", count, hot)],
        "hot-10kB": [reader_group("hot-10kB", count, hot)],
        "same-page": [reader_group("same-page", count, same_page)],
        "pages": [reader_group("pages", count, pages)],
        "small-pages": [reader_group("small-pages", count, small)],
        "16MiB": [reader_group("16MiB", count, large)],
        "slow": [reader_group("slow", count, pages, drip_interval_s=3.0)],
        "half-open": half_open_groups(2 * count),
        "fat-bodies": [{"kind": "fat-body", "count": 50}],
        "pipelined": [{"kind": "pipelined", "count": 2 * count}],
        "headers": huge_heads,
        "acceptance": [reader_group("hot", count, hot), *half_open_groups(2 * count), *huge_heads],
        "all": [
            reader_group("hot", count // 4, hot),
            reader_group("same-page", count // 4, same_page),
            reader_group("pages", count // 4, pages),
            reader_group("slow", count - 3 * (count // 4), pages, drip_interval_s=3.0),
            *half_open_groups(2 * count),
            *huge_heads,
        ],
    }


HOT_STREAM_LOAD = {"hot-100B": (100, 20), "hot-10kB": (10_000, 20), "acceptance": (10_000, 20), "all": (10_000, 20)}
"""The hot stream's load by scenario, as (bytes, appends per second). Others keep it warm with (100, 1)."""
