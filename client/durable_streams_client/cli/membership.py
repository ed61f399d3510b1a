"""``durable-streams admin add``, ``promote``, ``remove`` and ``transfer``. ``admin`` defines the options."""

import argparse
import asyncio
import sys
from typing import NamedTuple

from durable_streams_client.admin.client import Admin
from durable_streams_client.cli import admin_output
from durable_streams_client.cli.output import printable
from durable_streams_client.errors import AdminError
from durable_streams_proto.slots import SHARD_PORT_STRIDE
from durable_streams_proto.v1.peer_pb2 import Member, MemberChangeRequest, MemberChangeResponse

ALL_SHARDS = "all"


class _Result(NamedTuple):
    """The result of a change in both output formats."""

    text: str
    fields: dict[str, object]


async def execute(action: str, admin: Admin, options: argparse.Namespace) -> str:
    """Perform the change on one shard or on all, and return the text to print. Raises AdminError."""
    as_json = options.output == "json"
    if options.shard != ALL_SHARDS:
        result = await _change(action, admin, options, options.shard)
        return admin_output.format_json(result.fields) if as_json else f"{printable(result.text)}\n"

    async def try_change(shard: int) -> _Result:
        try:
            text, fields = await _change(action, admin, options, shard)
        except AdminError as error:
            text = f"failed: {error}"
            fields = {"error": str(error)}
        return _Result(f"shard {shard}: {printable(text)}\n", {"shard": shard, "error": None, **fields})

    shard_count = len((await admin.status(members_only=True)).shards) or 1
    results = await asyncio.gather(*map(try_change, range(shard_count)))
    if as_json:
        output = admin_output.format_json({"shards": [result.fields for result in results]})
    else:
        output = "".join(result.text for result in results)
    if failed := [f"shard {shard}" for shard, result in enumerate(results) if result.fields["error"]]:
        sys.stdout.write(output)
        sys.stdout.flush()
        raise AdminError(f"{action} failed on {', '.join(failed)}. Next step: fix the cause, and repeat the command")
    return output


async def _change(action: str, admin: Admin, options: argparse.Namespace, shard: int | None) -> _Result:
    match action:
        case "transfer":
            return await _transfer(admin, options.node, options.source, shard)
        case "add":
            node, address = options.member
            if shard and options.shard == ALL_SHARDS:
                host, _, port = address.rpartition(":")
                address = f"{host}:{int(port) + SHARD_PORT_STRIDE * shard}"
            member = Member(node=node, address=address, auto_promote=not options.learner)
            response = await admin.change_membership(MemberChangeRequest(join=member, shard=shard))
        case "promote":
            node = options.node
            response = await admin.change_membership(MemberChangeRequest(promote=node, shard=shard))
        case "remove":
            node = options.node
            response = await _remove(admin, node, shard, missing_ok=options.shard == ALL_SHARDS)
        case other:
            raise AssertionError(other)
    return _Result(response.message or _describe_member(node, shard, response), admin_output.change_fields(response))


async def _remove(admin: Admin, node: str, shard: int | None, *, missing_ok: bool) -> MemberChangeResponse:
    if missing_ok:
        status = await admin.wait_for_leader(shard)
        members = [row.member for row in status.members]
        if all(member.node != node for member in members):
            return MemberChangeResponse(cluster=status.cluster, members=members, message=f"{node} is not a member")
    return await admin.change_membership(MemberChangeRequest(remove=node, shard=shard))


async def _transfer(admin: Admin, transferee: str | None, source: str | None, shard: int | None) -> _Result:
    """Transfer leadership. With ``source``, do so only if that node is the leader."""
    status = await admin.wait_for_leader(shard) if source is not None else None
    # The status lists shards if the request must name one. The server's rejection explains that.
    if status is None or status.shards or status.leader == source:
        await admin.change_membership(MemberChangeRequest(transfer=transferee or "", shard=shard))
        status = await admin.wait_for_leader(shard)
        if transferee not in (None, status.leader) or status.leader == source:
            raise AdminError(
                f"the leader in term {status.term} is {status.leader}, not {transferee or 'another voter'}. "
                "Next step: retry the transfer"
            )
    text = f"{status.leader} is the leader{'' if shard is None else f' of shard {shard}'} in term {status.term}"
    if source is not None and all(row.member.node != source for row in status.members):
        text += f"; {source} is not a member"
    return _Result(text, admin_output.leader_fields(status))


def _describe_member(node: str, shard: int | None, response: MemberChangeResponse) -> str:
    """Describe the member's state after the change."""
    member = next((candidate for candidate in response.members if candidate.node == node), None)
    if member is None and shard is not None:
        return f"{node} was removed from shard {shard}. You can stop that shard's process on {node} and delete its data"
    if member is None:
        return f"{node} was removed from the cluster. You can stop its process and delete its data directory"
    if member.voter:
        return f"{node} is a voter"
    if member.auto_promote:
        return f"{node} is a learner and will be promoted when it has caught up: see durable-streams admin status"
    option = "" if shard is None else f" --shard {shard}"
    return f"{node} is a learner. To promote it, run: durable-streams admin promote {node}{option}"
