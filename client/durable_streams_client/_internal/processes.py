"""Detection of forks, and of gevent, which replaces threads with greenlets."""

import os
import sys
from collections.abc import Callable

INHERITED_OBJECT = (
    "this object was created in another process. Only clients and their stream and subscription handles survive a "
    "fork. Next step: create producers, consumers, workers and StreamDBs in the process that uses them"
)


class ProcessLocal[T]:
    """A value that each forked child replaces on its first access.

    The values of ancestors stay referenced, because their finalizers could disturb the sockets that the processes
    share. There is no lock, which another thread could hold during a fork, and no fork hook, which uWSGI does not run.
    """

    def __init__(self, value: T, create_replacement: Callable[[T], T]) -> None:
        self._values_by_pid = {os.getpid(): value}
        self._create_replacement = create_replacement

    def get(self) -> T:
        """Return this process's value."""
        pid = os.getpid()
        if pid not in self._values_by_pid:
            inherited = list(self._values_by_pid.values())[-1]
            self._values_by_pid.setdefault(pid, self._create_replacement(inherited))  # Another thread may be first.
        return self._values_by_pid[pid]


def is_gevent_patched() -> bool:
    """Return whether gevent has monkey-patched ``threading``."""
    # Another thread may be importing the module, so that it lacks the function.
    is_patched = getattr(sys.modules.get("gevent.monkey"), "is_module_patched", None)
    return is_patched is not None and bool(is_patched("threading"))
