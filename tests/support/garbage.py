"""Detection of objects that only the garbage collector can free."""

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def count_instances(kind: type, where: Callable[[Any], bool] = lambda _: True) -> Iterator[Callable[[], int]]:
    """Disable the garbage collector, and yield a function that counts the instances created since then.

    A server rarely runs a full collection, so a long-lived object that is part of a reference cycle is a leak.
    """

    def find() -> list[object]:
        return [instance for instance in gc.get_objects() if type(instance) is kind and where(instance)]

    gc.disable()
    try:
        earlier = find()
        yield lambda: len(find()) - len(earlier)
    finally:
        gc.enable()
