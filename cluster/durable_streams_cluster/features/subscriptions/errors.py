"""The error with which a subscription rejects a request."""


class SubscriptionError(Exception):
    """A rejected request. ``SubscriptionError`` in subscriptions.proto documents the codes and the details."""

    def __init__(self, code: str, message: str, *, holder: str | None = None, generation: int | None = None) -> None:
        super().__init__(message)
        self.code = code
        self.holder = holder
        self.generation = generation
