"""Deterministic conversion of fuzzer input into structured values, like libFuzzer's ``FuzzedDataProvider``."""

from collections.abc import Callable, Sequence

_BOUNDARIES = (0, 1, 2, 2**7, 2**8 - 1, 2**16, 2**31, 2**32 - 1, 2**53 - 1, 2**63 - 1, 2**63, 2**64 - 1)


class DataProvider:
    """A sequential reader of fuzzer input. Once the input is exhausted, it returns zeros and empty values."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.position = 0

    def byte(self) -> int:
        self.position += 1
        return self.data[self.position - 1] if self.position <= len(self.data) else 0

    def boolean(self) -> bool:
        return bool(self.byte() & 1)

    def choice[T](self, options: Sequence[T]) -> T:
        return options[self.byte() % len(options)]

    def integer(self, maximum: int = 2**64 - 1) -> int:
        """Return an integer from 0 to ``maximum``, biased toward boundary values and small values."""
        kind = self.byte()
        if kind < 64:
            number = _BOUNDARIES[kind % len(_BOUNDARIES)]
        elif kind < 128:
            number = maximum - self.byte()
        elif kind < 192:
            number = self.byte()
        else:
            number = int.from_bytes(self.take(8), "big")
        return max(number, 0) % (maximum + 1)

    def take(self, size: int) -> bytes:
        chunk = self.data[self.position : self.position + size]
        self.position += size
        return chunk

    def chunk(self) -> bytes:
        """Return a length-prefixed byte string of at most 255 bytes."""
        return self.take(self.byte())

    def text(self) -> str:
        return self.chunk().decode(errors="replace")

    def remaining(self) -> bytes:
        return self.take(max(0, len(self.data) - self.position))

    def optional[T](self, draw: Callable[[], T]) -> T | None:
        return draw() if self.boolean() else None

    def list_of[T](self, draw: Callable[[], T], max_size: int = 4) -> list[T]:
        return [draw() for _ in range(self.byte() % (max_size + 1))]
