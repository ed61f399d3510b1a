"""Replacement of single shares of the memory budget."""

from dataclasses import replace

import pytest

from durable_streams_cluster.common.limits import Limits, MemoryShares


def override_shares(monkeypatch: pytest.MonkeyPatch, **sizes: int) -> None:
    """Give the components that the test creates from now on these shares, in bytes."""

    def shares(limits: Limits) -> MemoryShares:
        return replace(MemoryShares.from_budget(limits.memory_budget), **sizes)

    monkeypatch.setattr(Limits, "shares", property(shares))
