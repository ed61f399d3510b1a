"""The bounded cache of values by path."""

from durable_streams_cluster.common.path_cache import MAX_CACHED_PATH_LENGTH, MAX_CACHED_PATHS, PathCache


def test_caches_only_short_paths() -> None:
    cache = PathCache[str, int](len)
    assert (cache["ab"], cache["p" * (MAX_CACHED_PATH_LENGTH + 1)]) == (2, MAX_CACHED_PATH_LENGTH + 1)
    assert cache == {"ab": 2}


def test_clears_a_full_cache() -> None:
    cache = PathCache[str, int](int)
    for number in range(MAX_CACHED_PATHS + 1):
        assert cache[str(number)] == number
    assert list(cache.values()) == [MAX_CACHED_PATHS]
