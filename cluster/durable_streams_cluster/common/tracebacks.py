"""Removal of the reference cycles that tracebacks form."""


def drop_tracebacks(error: BaseException | None) -> None:
    """Free the frames of a rejected, aborted or cancelled operation, and with them its state.

    Futures, task groups, timeouts and gRPC calls store the error in objects to which its frames refer. Only a garbage
    collection would free such a cycle. Collections are rare, and their schedule ignores the size of a request's body.
    Each API therefore calls this function when it converts an error to a response.
    """
    while error is not None:
        error.__traceback__ = None
        if isinstance(error, BaseExceptionGroup):
            for member in error.exceptions:
                drop_tracebacks(member)
        error = error.__context__
