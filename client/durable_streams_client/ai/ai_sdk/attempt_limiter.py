"""The limit on the attempts that the recovery worker runs for each user in one process.

An attempt holds a permit from before its commit until its response has ended, or until the commit has failed.
"""

from collections import Counter


class AttemptLimiter:
    """The number of running attempts of each user. The answers to pages do not count."""

    def __init__(self, max_answers: int) -> None:
        self._max_answers = max_answers
        self._counts: Counter[tuple[str, str]] = Counter()

    def try_acquire(self, tenant: str, user: str) -> bool:
        """Take a permit without waiting. Return False if the user has none left."""
        if self._counts[tenant, user] >= self._max_answers:
            return False
        self._counts[tenant, user] += 1
        return True

    def release(self, tenant: str, user: str) -> None:
        """Return a permit."""
        self._counts[tenant, user] -= 1
        if self._counts[tenant, user] == 0:
            del self._counts[tenant, user]
