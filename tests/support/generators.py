"""A driver for generators that yield only to let other tasks run."""

from collections.abc import Generator


def run_to_completion[T](steps: Generator[None, None, T]) -> T:
    """Run a generator to completion and return its result."""
    while True:
        try:
            next(steps)
        except StopIteration as stop:
            result: T = stop.value
            return result
