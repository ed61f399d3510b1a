"""Removal of the reference cycles that tracebacks form."""


def drop_tracebacks(error: BaseException | None) -> None:
    """Free the frames of an aborted or cancelled operation, and with them its state.

    Task groups, timeouts and gRPC calls store the error in objects to which its frames refer. Only a full garbage
    collection, which is rare, would free such a cycle after a long operation.
    """
    while error is not None:
        error.__traceback__ = None
        if isinstance(error, BaseExceptionGroup):
            for member in error.exceptions:
                drop_tracebacks(member)
        error = error.__context__
