"""Tests of the decoding, normalization and validation of subscription requests."""

import json
from typing import Any

import pytest

from durable_streams_client.types import StreamAck
from durable_streams_cluster.features.subscriptions import schemas, validation
from durable_streams_cluster.features.subscriptions.errors import SubscriptionError
from durable_streams_cluster.features.subscriptions.model import CanonicalSpec

WEBHOOK = {"type": "webhook", "webhook": {"url": "https://worker.test/hook"}}
PULL = {"type": "pull-wake", "wake_stream": "wake/pool"}


def normalize(**fields: Any) -> CanonicalSpec:
    spec, _ = schemas.decode_create(json.dumps(fields).encode())
    return validation.normalize_spec(spec, 1024)


def test_normalizes_spec() -> None:
    expected = CanonicalSpec("webhook", "events/*", ("a", "b/c"), "https://worker.test/hook")
    assert normalize(**WEBHOOK, pattern="/events/*/", streams=["/b/c", "a", "a/"], wake_stream="ignored") == expected
    assert normalize(**PULL, streams=["a"], lease_ttl_ms=1000, description="text") == CanonicalSpec(
        "pull-wake", streams=("a",), wake_stream="wake/pool", lease_ttl_ms=1000, description="text"
    )


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({}, "body: is not a valid request: Object missing required field `type`"),
        ({"type": "email", "pattern": "a"}, "Invalid enum value 'email' - at `$.type`"),
        ({"type": "webhook", "pattern": "a"}, "webhook: is required for type webhook"),
        ({"type": "pull-wake", "pattern": "a"}, "wake_stream: is required for type pull-wake"),
        (WEBHOOK, "pattern: is required unless streams is given"),
        ({**WEBHOOK, "pattern": "/"}, "pattern: is required unless streams is given"),
        ({**WEBHOOK, "pattern": "user-*"}, "pattern: invalid segment 'user-*': a wildcard must be a whole segment"),
        ({**WEBHOOK, "pattern": "x*" * 100_000}, "pattern: is longer than"),
        ({"type": "x" * 100_000}, "Invalid enum value 'xxx"),
        ({"type": "webhook", "pattern": "a", "webhook": {"url": "x" * 2049}}, "webhook: is longer than 2048 bytes"),
        ({**WEBHOOK, "pattern": "a/../b"}, "pattern: has a '.' or '..' segment"),
        ({**WEBHOOK, "pattern": "__ds/*"}, "pattern: begins with __ds"),
        ({**WEBHOOK, "streams": ["a", "a//b"]}, "streams: has an empty segment"),
        ({**WEBHOOK, "streams": [5]}, "Expected `str`, got `int` - at `$.streams[0]`"),
        ({**WEBHOOK, "streams": [str(number) for number in range(1_001)]}, "streams: has more than 1000 entries"),
        ({**WEBHOOK, "pattern": "a", "lease_ttl_ms": 999}, "lease_ttl_ms: must be an integer from 1000 to 600000"),
        ({**WEBHOOK, "pattern": "a", "lease_ttl_ms": 600_001}, "lease_ttl_ms: must be"),
        ({**WEBHOOK, "pattern": "a", "description": "x" * 1025}, "description: is longer than 1024"),
    ],
)
def test_rejects_invalid_spec(fields: dict[str, Any], message: str) -> None:
    with pytest.raises(SubscriptionError) as caught:
        normalize(**fields)
    assert message in str(caught.value)
    assert len(str(caught.value)) < 300
    assert caught.value.code == "INVALID_REQUEST"


def test_decodes_link_claim_and_ack_bodies() -> None:
    assert validation.normalize_paths(schemas.decode_paths(b'{"streams": ["b", "/a/"]}'), 99) == ("a", "b")
    assert schemas.decode_claim(b'{"worker": "Ada"}').worker == "Ada"
    body = b'{"wake_id": "w", "generation": 7, "acks": [{"stream": "a", "offset": "1_2"}], "done": true, "new": 1}'
    ack = schemas.decode_ack(body)
    assert (ack.wake_id, ack.generation, ack.stream_acks(), ack.done) == ("w", 7, [StreamAck("a", "1_2")], True)


@pytest.mark.parametrize("body", [b"", b"[]", b"{", b'{"worker": ""}', b'{"worker": 5}', b"\xff", b"[" * 100_000])
def test_rejects_malformed_bodies(body: bytes) -> None:
    for decode in (
        lambda data: validation.check_worker(schemas.decode_claim(data).worker),
        schemas.decode_ack,
        schemas.decode_paths,
    ):
        with pytest.raises(SubscriptionError) as caught:
            decode(body)
        assert caught.value.code == "INVALID_REQUEST"
