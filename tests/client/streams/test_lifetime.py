"""``Stream.set_lifetime`` over gRPC and HTTP."""

import time
from unittest.mock import Mock

import pytest

from durable_streams_client import (
    BadRequestError,
    MetadataVersionMismatchError,
    OutcomeUnknownError,
    StreamNotFoundError,
    UpgradeIncompleteError,
)
from durable_streams_cluster.common.errors import OutcomeUnknown, UnknownFormat
from durable_streams_cluster.driver.admission import Admission
from durable_streams_cluster.replica.feature_level import FeatureLevels
from durable_streams_cluster.streams.commands import SetLifetime
from tests.client.streams.test_prefix import both_transports, running_client

pytestmark = pytest.mark.loop("asyncio", timeout_s=60, tasks_end_within_s=20)

FUTURE_MS = 32_503_680_000_123


@both_transports
async def test_replaces_lifetime_of_either_kind(transport: str) -> None:
    async with running_client(transport) as client:
        stream = client.stream("s")
        await stream.create(ttl_s=600, closed=True, metadata={"a": 1})
        created = await stream.head()
        for lifetime in ({"expires_at_ms": FUTURE_MS}, {"ttl_s": 900}, {"never": True}):
            assert await stream.set_lifetime(**lifetime) == created.metadata_version
            head = await stream.head()
            assert (head.ttl_s, head.expires_at_ms) == (lifetime.get("ttl_s"), lifetime.get("expires_at_ms"))
            assert head.metadata == {"a": 1}


@both_transports
async def test_changes_lifetime_and_metadata_only_if_conditions_hold(transport: str) -> None:
    async with running_client(transport) as client:
        stream = client.stream("s")
        await stream.create()
        deleted = await stream.head()
        await stream.delete()
        await stream.create()
        created = await stream.head()
        version = await stream.set_lifetime(
            ttl_s=600, metadata={"a": 1}, if_match=created.metadata_version, expected_stream_id=created.stream_id
        )
        with pytest.raises(MetadataVersionMismatchError):
            await stream.set_lifetime(never=True, metadata={}, if_match=created.metadata_version)
        with pytest.raises(StreamNotFoundError):
            await stream.set_lifetime(never=True, expected_stream_id=deleted.stream_id)
        head = await stream.head()
        assert (head.ttl_s, head.metadata, head.metadata_version) == (600, {"a": 1}, version)


@both_transports
async def test_refuses_lifetime_that_has_ended(transport: str) -> None:
    async with running_client(transport) as client:
        stream = client.stream("s")
        await stream.create(ttl_s=600)
        created = await stream.head()
        now_s = int(time.time())
        for lifetime in ({"ttl_s": 0}, {"expires_at_ms": now_s + 3600}, {"expires_at_ms": (now_s - 61) * 1000}):
            with pytest.raises(BadRequestError, match="DELETE"):
                await stream.set_lifetime(**lifetime, metadata={"a": 1})
        assert await stream.head() == created
        await stream.set_lifetime(expires_at_ms=(now_s - 1) * 1000)
        with pytest.raises(StreamNotFoundError):
            await stream.head()


async def test_requires_exactly_one_lifetime() -> None:
    async with running_client("http") as client:
        for lifetime in ({}, {"ttl_s": 0, "never": True}, {"ttl_s": 1, "expires_at_ms": FUTURE_MS}):
            with pytest.raises(ValueError, match="exactly one"):
                await client.stream("s").set_lifetime(**lifetime)


def refuse_at_level_1(command: SetLifetime) -> None:
    levels = FeatureLevels(supported=2, applied=1)
    levels.check_command(command)


@both_transports
@pytest.mark.parametrize(
    ("refusal", "error", "text"),
    [
        (refuse_at_level_1, UpgradeIncompleteError, "needs feature level 2"),
        (UnknownFormat.describe("the write", "unknown tag"), UpgradeIncompleteError, "upgrade all nodes"),
        (OutcomeUnknown("the leader failed"), OutcomeUnknownError, "the leader failed"),
    ],
    ids=["level 1", "older leader", "unknown outcome"],
)
async def test_is_not_resent(
    transport: str, refusal: object, error: type[Exception], text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_client(transport) as client:
        stream = client.stream("s")
        await stream.create()
        refuse = Mock(side_effect=refusal)
        with monkeypatch.context() as patch:
            patch.setattr(Admission, "admit", lambda _self, command, _size: refuse(command))
            with pytest.raises(error, match=text):
                await stream.set_lifetime(ttl_s=600, timeout_s=10)
        assert refuse.call_count == 1
        await stream.append(b"later writes proceed")
