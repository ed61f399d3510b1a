"""Tests of the removal of tracebacks."""

import pytest

from durable_streams_cluster.common.tracebacks import drop_tracebacks


def raise_group() -> None:
    raise ExceptionGroup("tasks failed", [KeyError()])


def raise_member_of_group() -> None:
    try:
        raise_group()
    except ExceptionGroup as group:
        raise group.exceptions[0] from None


def test_handles_error_whose_context_is_its_own_group() -> None:
    with pytest.raises(KeyError) as raised:
        raise_member_of_group()
    error = raised.value
    drop_tracebacks(error)
    assert error.__traceback__ is None
    assert error.__context__ is not None
    assert error.__context__.__traceback__ is None


def test_drops_traceback_of_unhashable_error() -> None:
    class UnhashableError(Exception):
        __hash__ = None  # type: ignore[assignment]

    with pytest.raises(UnhashableError) as raised:
        raise UnhashableError
    drop_tracebacks(raised.value)
    assert raised.value.__traceback__ is None
