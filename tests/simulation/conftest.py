"""What tests of simulated worlds share."""

import gc
import warnings
from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=True)
def no_world_is_left() -> Iterator[None]:
    """Coroutines that a killed node never began warn when they are collected; that would fail whatever test runs."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
        yield
        gc.collect()
