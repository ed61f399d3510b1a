"""The generator of the blocking API, on members that the SDK does not have yet."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

import pytest

from durable_streams_client import Stream
from durable_streams_client._blocking import bases as _blocking
from durable_streams_client._blocking.loop_thread import LoopThread
from tools.generate_sync import UnsupportedError, render_class


class Base(_blocking.Wrapper[Any]):
    """A blocking counter."""


class Counter:
    def __init__(self) -> None:
        self.total: int = 0
        """The sum."""

    async def add(self, first: int, *others: int, scale: int = 1) -> int:
        """Add numbers."""
        self.total += scale * (first + sum(others))
        return self.total

    async def history(self) -> AsyncIterator[int | None]:
        yield None
        yield self.total

    def is_on_loop(self) -> bool:
        return asyncio.get_running_loop().is_running()


def test_wraps_new_members_without_configuration(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_blocking, "Base", Base, raising=False)
    namespace: dict[str, Any] = {"_blocking": _blocking, "Iterator": Iterator}
    exec(render_class(Counter, Base), namespace)
    loop = LoopThread()
    try:
        counter = namespace["Counter"](loop, Counter())
        assert counter.add(1, 2, scale=10) == counter.total == 30
        assert list(counter.history()) == [None, 30]
        assert counter.is_on_loop()
        assert (counter.__doc__, counter.add.__doc__) == ("A blocking counter.", "Add numbers.")
    finally:
        loop.close()


class ReturnsFuture:
    async def member(self) -> asyncio.Future[int]: ...


class ReturnsUnwrappedObject:
    def member(self) -> Counter: ...


class YieldsHandles:
    async def member(self) -> AsyncIterator[Stream]:
        yield ...


class TakesCoroutineFunction:
    async def member(self, handler: Callable[[], Awaitable[None]]) -> None: ...


class HasUndocumentedAttribute:
    def __init__(self) -> None:
        self._other = 0
        self.member = 0


@pytest.mark.parametrize(
    "cls", [ReturnsFuture, ReturnsUnwrappedObject, YieldsHandles, TakesCoroutineFunction, HasUndocumentedAttribute]
)
def test_rejects_member_without_obvious_blocking_form(cls: type) -> None:
    with pytest.raises(UnsupportedError, match=rf"cannot wrap {cls.__name__}\.member: .* or list it in ASYNC_ONLY"):
        render_class(cls, Base)
