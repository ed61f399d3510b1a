"""Fixtures for the simulation tests."""

import gc
import warnings
from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=True)
def collect_abandoned_coroutines() -> Iterator[None]:
    """Collect the unstarted coroutines of killed nodes now, so that their warnings cannot fail a later test."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
        yield
        gc.collect()
