"""Removal of the reference cycles that tracebacks form."""


def drop_tracebacks(error: BaseException) -> None:
    """Free the frames of a rejected, aborted or cancelled operation, and with them its state.

    Futures, task groups, timeouts and gRPC calls store the error in objects to which its frames refer. Only a garbage
    collection would free such a cycle. Collections are rare, and their schedule ignores the size of a request's body.
    Each API therefore calls this function when it converts an error to a response.
    """
    pending: list[BaseException | None] = [error]
    visited_ids: set[int] = set()  # An error that is raised again from its group has that group as its context.
    while pending:
        current = pending.pop()
        if current is None or id(current) in visited_ids:
            continue
        visited_ids.add(id(current))
        current.__traceback__ = None
        pending.append(current.__context__)
        if isinstance(current, BaseExceptionGroup):
            pending.extend(current.exceptions)
