"""Node selection, backoff, error decoding and body encoding."""

import inspect

import pytest

from durable_streams_client import errors
from durable_streams_client._internal.encoding import encode
from durable_streams_client._internal.retry import MAX_BACKOFF_S, Backoff
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.grpc import codec
from durable_streams_client.transport.grpc.routing import FAILURE_COOLDOWN_S, Routes
from durable_streams_proto.v1 import streams_pb2 as pb


def test_routes_stick_to_node_until_it_fails() -> None:
    routes = Routes(["a", "b", "c"], first=4)
    assert routes.choose(0) == "b"
    routes.mark_failed("b", 0)
    assert routes.choose(0.1) == "c"
    routes.mark_failed("c", 0.1)
    routes.mark_failed("a", 0.2)
    assert routes.choose(0.3) == "b", "when all nodes have failed, the oldest failure is retried first"
    routes.mark_failed("b", 0.3)
    routes.mark_healthy("a")
    assert routes.choose(0.4) == "a"
    assert routes.choose(FAILURE_COOLDOWN_S * 9) in ("a", "b", "c")


def test_routes_do_not_fail_back_after_cooldown() -> None:
    routes = Routes(["a", "b"])
    routes.mark_failed("a", 0)
    assert routes.choose(FAILURE_COOLDOWN_S * 2) == "b"


def test_backoff_grows_and_resets() -> None:
    backoff = Backoff(lambda: 1.0)
    delays = [backoff.next_delay_s() for _ in range(10)]
    assert delays == sorted(delays)
    assert delays[-1] == MAX_BACKOFF_S
    assert backoff.next_delay_s(7) == 7
    backoff.reset()
    assert backoff.next_delay_s() == delays[0]
    assert Backoff(lambda: 0.0).next_delay_s() == delays[0] / 2


ERROR_TYPES = [kind for _, kind in inspect.getmembers(errors, inspect.isclass) if issubclass(kind, DurableStreamError)]


@pytest.mark.parametrize("code", [code for code in pb.Error.Code.values() if code != pb.Error.CODE_UNSPECIFIED])
def test_every_error_code_has_an_exception(code: pb.Error.Code.ValueType) -> None:
    error = codec.decode_error(pb.Error(code=code, message="error text", field="f", offset="o"))
    assert type(error) is not DurableStreamError
    assert str(error) == "error text"
    assert error.code == pb.Error.Code.Name(code).lower()


def test_unknown_error_code_keeps_retry_flags() -> None:
    retryable = codec.decode_error(pb.Error(code=999, message="m", retryable=True))  # type: ignore[arg-type]
    assert retryable.retryable
    ambiguous = codec.decode_error(pb.Error(code=999, message="m", maybe_applied=True))  # type: ignore[arg-type]
    assert ambiguous.maybe_applied
    permanent = codec.decode_error(pb.Error(code=999, message="m"))  # type: ignore[arg-type]
    assert (permanent.retryable, permanent.maybe_applied) == (False, False)


def test_documented_error_tree_matches_classes() -> None:
    tree = errors.__doc__ or ""
    for error_type in ERROR_TYPES:
        if error_type.__name__.startswith("_") or error_type is DurableStreamError:
            continue
        (line,) = [line for line in tree.splitlines() if f" {error_type.__name__}" in line]
        assert (" retryable " in line) == error_type.retryable
        assert (" maybe_applied " in line) == error_type.maybe_applied
        assert not (error_type.retryable and error_type.maybe_applied)


def test_encodes_data_by_content_type() -> None:
    assert encode(b"[1,2]", "application/json") == b"[1,2]"
    assert encode([1, 2], "application/json") == b"[[1,2]]"
    assert encode("\u00e9", "Application/JSON; x=1") == '["\u00e9"]'.encode()
    assert encode("\u00e9", "text/plain") == "\u00e9".encode()
    with pytest.raises(TypeError, match="a text/plain stream accepts bytes or str, not dict"):
        encode({}, "text/plain")
