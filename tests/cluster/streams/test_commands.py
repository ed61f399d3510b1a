"""Every command has properties, and only write commands can be submitted."""

from typing import Any, get_args
from unittest.mock import Mock, patch

import msgspec
import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.grpc_api.codec import create_path_validator
from durable_streams_cluster.grpc_api.link_guard import LinkGuard
from durable_streams_cluster.routing.messages import Write, encode
from durable_streams_cluster.streams import commands
from durable_streams_cluster.streams.commands import (
    COMMAND_PROPERTIES,
    Command,
    Delete,
    InternalCommand,
    SessionTag,
    WriteCommand,
    estimate_size,
)
from durable_streams_cluster.streams.outcomes import Appended
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.cluster.routing.link_fixture import running_link
from tests.cluster.storage.test_codecs import COMMANDS
from tests.support.virtual_time_node import append, create, settle, stream_exists

pytestmark = pytest.mark.loop("virtual")


class DeleteWithoutRow(Delete, frozen=True, array_like=True, tag=999):
    """A command whose base class has a row."""


NOT_SUBMITTABLE = [DeleteWithoutRow("s"), *(command for command in COMMANDS if isinstance(command, InternalCommand))]


def make_guard(streams: Mock) -> LinkGuard:
    return LinkGuard(streams, create_path_validator(Limits()), Limits(), Metrics())


def test_every_command_has_a_row() -> None:
    structs = [value for value in vars(commands).values() if isinstance(value, type(msgspec.Struct))]
    tagged = {struct for struct in structs if isinstance(struct.__struct_config__.tag, int)}
    assert tagged == set(get_args(Command)) == set(COMMAND_PROPERTIES)


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: type(command).__name__)
def test_row_agrees_with_its_command(command: Any) -> None:
    properties = COMMAND_PROPERTIES[type(command)]
    fields = command.__struct_fields__
    assert properties.needs_quota == ("quota" in fields) == ("quota" in properties.node_only_fields)
    variable_bytes = properties.payload_bytes(command) + properties.other_bytes(command)
    if getattr(command, "session", None) is None:
        assert estimate_size(command) == 1024 + 4 * len(command.path) + variable_bytes


def test_estimate_covers_session_tags() -> None:
    write_ids = tuple(range(2**40, 2**40 + 1000))
    tag = SessionTag(1, 2, 3, SessionTag(4, 5, 6, None, 2**41, write_ids), 2**41, write_ids)
    command = Delete("s", session=tag)
    assert estimate_size(command) >= len(encode(command))


async def test_services_reject_internal_and_unknown_commands() -> None:
    async with running_link() as link:
        unguarded = Mock()
        for streams in (link.world.streams, link.client, make_guard(unguarded)):
            for command in NOT_SUBMITTABLE:
                with pytest.raises(BadRequest, match="must be a write command"):
                    streams.submit(command)
        unguarded.submit.assert_not_called()
        assert isinstance(await link.client.submit(append("s")), Appended)


@pytest.mark.parametrize("command", NOT_SUBMITTABLE, ids=lambda command: type(command).__name__)
async def test_server_refuses_internal_or_unknown_command_on_link(command: Any) -> None:
    async with running_link() as link:
        admitted_writes = link.world.driver.admission.admitted_writes
        client_link = link.client._link
        with patch.object(client_link._observer, "on_write_result") as on_write_result:
            client_link.send(encode(Write(1000, command)), "s")
            await settle()
        write_id, result = on_write_result.call_args.args
        assert write_id == 1000
        assert isinstance(result, ClusterError)
        assert client_link.close_reason is None
        assert link.world.driver.admission.admitted_writes == admitted_writes
        assert await stream_exists(link.world, "s")


@pytest.mark.parametrize(
    "valid", [create("s"), append("s"), commands.RenewLease("s"), commands.ReplaceMetadata("s", "{}")]
)
def test_guard_rejects_each_node_only_field(valid: WriteCommand) -> None:
    streams = Mock()
    make_guard(streams).submit(valid)
    for field in COMMAND_PROPERTIES[type(valid)].node_only_fields:
        value = 0 if getattr(valid, field) is None else 1
        with pytest.raises(BadRequest, match="only a node may set"):
            make_guard(streams).submit(replace(valid, **{field: value}))
    streams.submit.assert_called_once_with(valid)
