"""``durable-streams admin``: cluster status, membership changes and the support bundle."""

import argparse
import asyncio
import io
import json
import os
import sys
import tarfile
from collections.abc import Callable, Coroutine, Mapping
from datetime import UTC, datetime
from functools import partial
from typing import Final

from durable_streams_client.admin.client import Admin
from durable_streams_client.admin.purge import PurgeProgress
from durable_streams_client.cli import admin_output, argtypes, backup, common, membership, path_types
from durable_streams_client.cli.output import printable
from durable_streams_client.cli.output_file import is_standard_output, open_output
from durable_streams_client.cli.parser import CommandParser
from durable_streams_client.errors import AdminError, LeftoversError
from durable_streams_proto.slots import MAX_SHARDS

_EPILOG = """\
Any node accepts these commands on its --grpc address, and forwards changes to the leader. If the deployment has several
shards, status and members show all of them, and a change needs --shard NUMBER or --shard all.

examples:
  durable-streams admin status
  durable-streams admin status --target a:4438,b:4438,c:4438 -o json
  durable-streams admin add n4=d:4439      # after starting durable-streams serve --node n4 --join ... on d
  durable-streams admin remove n2
  durable-streams admin transfer n3        # before stopping the leader
  durable-streams admin transfer --from n2 --shard all
  durable-streams admin backup create /mnt/backups --keep 7
  durable-streams admin owners             # storage per owner
  durable-streams admin doctor             # write a support bundle

exit codes: 0 success, 1 rejected, unreachable or outcome unknown, 2 usage error
"""
_STATUS = """\
Show the leader and, for each member: readiness, term, first and last log index, committed and applied index, disk
space, and LAG, the number of committed entries that the member is not known to have stored. The contacted node waits
up to two seconds for the others. The exit code is 1 if the cluster or one of its shards has no confirmed leader, if a
member rejects appends, for example because the leader's disk is full or the deployment is read-only, if a member's
storage is stalled, or if the bucket is failing or has lost objects. Otherwise it is 0, even if members are down.
"""
_MEMBERS = "List the voters and learners. A learner receives the log but does not count towards a quorum."
_ADD = """\
Add a node that was started on an empty data directory with --join. HOST:PEERPORT is its peer listener. Such a node
normally joins by itself; use this command if it cannot reach its --join addresses. The node starts as a learner and
becomes a voter five seconds after it has caught up. It replaces an unreachable member of the same name.
With --shard all, shard K uses PEERPORT plus 200 times K, as serve --shards does.
"""
_OWNERS = """\
Show the number of streams and stored bytes per owner, largest first. Only streams created while the nodes had an
auth-file have an owner. The limits in that file (streams, stored-bytes) apply to these numbers. If the file has a
[tenants] table, streams under tenants/NAME/ have the owner "tenant NAME".
"""
_PURGE = """\
Erase all deleted, expired and trimmed data from the files of every member of every shard now, instead of within
erase-within. Each member may rewrite its whole store. The command prints progress to standard error and waits for the
members; --timeout applies only to each request. If a member is unreachable, the command names it and exits with 1.
Existing backups, and data that a fork still inherits, are not erased.
"""
_READ_ONLY = """\
Make every shard read-only, or writable again. A read-only deployment serves reads, membership changes and token
revocations. It rejects writes with 503 and Retry-After, and its TTLs and leases do not run out. The mode survives
restarts. If a shard is down, the command changes the others, names the shard and exits with 1; repeat it later. It
changes nothing if the --target addresses belong to different deployments, so list all hosts after a split.
"""
_PROMOTE = "Promote a learner that has caught up to voter. This is automatic unless it was added with --learner."
_REMOVE = """\
Remove a member permanently. Stop its process afterwards. Its data directory cannot rejoin, but the node can join again
with an empty one. If the member is the leader, another node takes over. A reachable majority of voters must remain.
--shard all skips the shards that have no such member, so it can be repeated.
"""
_DOCTOR = """\
Write a support bundle: the cluster status and, for every reachable node, its settings, health checks, metrics, recent
log lines, tasks and platform. This also works without a leader.
"""
_TRANSFER = (
    "Transfer leadership to NODE, or to the most up-to-date voter. Requests are delayed briefly but do not fail."
)
_SHARD_HELP = "the shard to change, or all; required if the deployment has several"

_Action = Callable[[argparse.Namespace], Coroutine[None, None, str]]


def configure(parser: CommandParser) -> None:
    """Add the ``admin`` commands that talk to a running cluster. The server package adds the offline ones."""
    parser.define(None, "Inspect a deployment, change its members and back it up.", _EPILOG)

    def add_action(name: str, summary: str, description: str) -> CommandParser:
        child = parser.add_command(name, summary)
        child.define(partial(_handle, partial(_execute, name)), description, _EPILOG)
        _add_options(child)
        return child

    def add_change(name: str, summary: str, description: str) -> CommandParser:
        child = add_action(name, summary, description)
        child.add_argument("--shard", metavar="NUMBER|all", type=_parse_shard_or_all, help=_SHARD_HELP)
        return child

    add_action("status", "show the status of the cluster and its members", _STATUS).add_argument(
        "--shard", metavar="NUMBER", type=_parse_shard, help="show only this shard"
    )
    add_action("members", "list the members", _MEMBERS).add_argument(
        "--shard", metavar="NUMBER", type=_parse_shard, help="list only the members of this shard"
    )
    add_action("owners", "show storage use per owner", _OWNERS)
    add_action("purge", "erase deleted data from all disks now", _PURGE)
    read_only = add_action("read-only", "reject or accept writes on all shards", _READ_ONLY)
    read_only.add_argument("state", choices=("on", "off"), help="on rejects writes, and off accepts them")
    read_only.add_argument(
        "--unseal",
        action="store_true",
        help="undo backup create --final; safe only if no successor is running or has accepted writes",
    )
    add = add_change("add", "add a member", _ADD)
    add.add_argument(
        "member", metavar="NODE=HOST:PEERPORT", type=_parse_member, help="the node's name and peer address"
    )
    add.add_argument("--learner", action="store_true", help="do not promote the node to voter automatically")
    add_action("doctor", "write a support bundle", _DOCTOR).add_argument(
        "--file",
        metavar="FILE",
        type=path_types.local_path,
        help="a new file (default durable-streams-doctor-TIME.tar.gz), or - for stdout",
    )
    add_change("promote", "promote a learner to voter", _PROMOTE).add_argument("node", metavar="NODE", help="a learner")
    add_change("remove", "remove a member permanently", _REMOVE).add_argument("node", metavar="NODE", help="a member")
    transfer = add_change("transfer", "transfer leadership", _TRANSFER)
    transfer.add_argument("node", metavar="NODE", nargs="?", help="a voter (default: the most up-to-date one)")
    transfer.add_argument("--from", dest="source", metavar="NODE", help="change only the shards that this node leads")
    _configure_backup(parser.add_command("backup", "create, list, verify and delete backups"))


def _configure_backup(parser: CommandParser) -> None:
    parser.define(None, backup.DESCRIPTION, backup.EPILOG)

    def add_action(name: str, summary: str, description: str) -> CommandParser:
        child = parser.add_command(name, summary)
        child.define(partial(_handle, partial(backup.execute, name)), description, backup.EPILOG)
        child.add_argument("repository", metavar="REPOSITORY", help="a directory, or s3://BUCKET/PREFIX")
        return child

    create = add_action("create", "create a backup", backup.CREATE)
    create.add_argument(
        "--keep",
        metavar="N",
        type=argtypes.positive_int,
        help="afterwards, delete all but the newest N backups of this deployment",
    )
    create.add_argument(
        "--final", action="store_true", help="seal the deployment, so that it accepts no write after this backup"
    )
    create.add_argument(
        "--no-verify", action="store_true", help="do not read the stored files that this backup reuses, or repair them"
    )
    _add_options(create)
    common.add_output_option(add_action("list", "list the backups", "List the backups."))
    verify = add_action("verify", "verify the checksums of backups", backup.VERIFY)
    verify.add_argument("backup", metavar="BACKUP", nargs="?", help="the ID of one backup (default: all)")
    delete = add_action("delete", "delete backups", backup.DELETE)
    delete.add_argument("backups", metavar="BACKUP", nargs="*", help="the ID of a backup")
    common.add_output_option(delete)
    for child in (create, verify):
        child.add_argument(
            "--rate",
            metavar="SIZE",
            type=argtypes.size,
            help="maximum bytes read per second (default 50MiB)",
        )


def _add_options(parser: CommandParser) -> None:
    common.add_connection_options(parser, grpc_only=True, timeout_s=20.0)
    common.add_output_option(parser)


def _parse_member(text: str) -> tuple[str, str]:
    node, equals, address = text.partition("=")
    if not (node and equals):
        raise argparse.ArgumentTypeError(f"{text!r} is not NODE=HOST:PEERPORT, like n4=10.0.0.4:4439")
    return node, argtypes.address(address, "of the node's peer listener")


def _parse_shard(text: str) -> int:
    if not (text.isascii() and text.isdigit() and int(text) < MAX_SHARDS):
        raise argparse.ArgumentTypeError(f"{text!r} is not a shard number from 0 to {MAX_SHARDS - 1}")
    return int(text)


def _parse_shard_or_all(text: str) -> int | str:
    return text if text == membership.ALL_SHARDS else _parse_shard(text)


def _handle(action: _Action, parser: CommandParser, argv: list[str], environ: Mapping[str, str]) -> int:
    # Silence gRPC's C core, which logs to standard error. This must be set before the first channel opens.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    options = parser.parse_args(argv)
    if "target" in options:
        common.resolve_connection(parser, options, environ)
    try:
        sys.stdout.write(asyncio.run(action(options)))
    except LeftoversError as error:
        return common.report_error(str(error), backup.EXIT_LEFTOVERS)
    except AdminError as error:
        return common.report_error(str(error), common.EXIT_FAILED)
    except OSError as error:
        return common.report_os_error(error)
    except KeyboardInterrupt:
        sys.stderr.write("durable-streams: interrupted; a change that was already requested may still take effect\n")
        raise
    return common.EXIT_OK


async def _execute(action: str, options: argparse.Namespace) -> str:
    """Perform the action and return the text to print. Raises AdminError."""
    admin = Admin(options.target, options.timeout, options.token, options.tls)
    as_json = options.output == "json"
    match action:
        case "status":
            return await _status(admin, options.shard, as_json=as_json)
        case "members":
            response = await admin.status(members_only=True, shard=options.shard)
            return admin_output.members_json(response) if as_json else admin_output.members_text(response)
        case "owners":
            owners = await admin.usage()
            return admin_output.usage_json(owners) if as_json else admin_output.usage_text(owners)
        case "purge":
            names = await admin.purge(_print_purge_progress)
            return (json.dumps({"purged": names}) if as_json else printable(f"purged {', '.join(names)}")) + "\n"
        case "read-only":
            mode: Final = "read-only" if options.state == "on" else "writable"
            modes = await admin.set_write_mode(mode, unseal=options.unseal)
            return (json.dumps({"write_modes": modes}) if as_json else admin_output.describe_write_modes(modes)) + "\n"
        case "doctor":
            return await _doctor(admin, options.file, as_json=as_json)
        case _:
            return await membership.execute(action, admin, options)


def _print_purge_progress(progress: PurgeProgress) -> None:
    sys.stderr.write(printable(f"{progress.member}: {progress.detail or progress.state}") + "\n")


async def _status(admin: Admin, shard: int | None, *, as_json: bool) -> str:
    response = await admin.status(shard=shard)
    text = admin_output.status_json(response) if as_json else admin_output.status_text(response)
    if failure := admin_output.status_failure(response):
        sys.stdout.write(text)
        sys.stdout.flush()
        raise AdminError(failure)
    return text


async def _doctor(admin: Admin, path: str | None, *, as_json: bool) -> str:
    diagnostics = await admin.diagnose()
    try:
        status = admin_output.status_json(await admin.status())
    except AdminError as error:
        status = json.dumps({"error": str(error)}) + "\n"
    now = datetime.now(UTC)
    failures = json.dumps(diagnostics.failures, indent=1) + "\n"
    files = {"status.json": status, "failures.json": failures}
    content = build_bundle(diagnostics.files, files, int(now.timestamp()))
    file = path or f"durable-streams-doctor-{now:%Y%m%dT%H%M%SZ}.tar.gz"
    format_summary = admin_output.doctor_json if as_json else admin_output.doctor_text
    summary = format_summary(diagnostics.files, diagnostics.failures, file)
    if is_standard_output(file):
        sys.stdout.buffer.write(content)
        sys.stderr.write(summary)
        return ""
    try:
        with open_output(file, overwrite=False) as output:
            output.write(content)
    except OSError as error:
        raise AdminError(
            f"cannot write {file}: {error.strerror}. Next step: choose another path with --file"
        ) from error
    return summary


def build_bundle(files_by_node: Mapping[str, Mapping[str, str]], files: Mapping[str, str], now_s: int) -> bytes:
    """Return a .tar.gz with a directory per node and ``files`` at the top, all with mtime ``now_s``."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as tar:
        node_files = {
            f"{_sanitize_name(node)}/{_sanitize_name(name)}": text
            for node, texts in files_by_node.items()
            for name, text in texts.items()
        }
        for name, text in sorted([*files.items(), *node_files.items()]):
            content = text.encode("utf-8", "backslashreplace")
            entry = tarfile.TarInfo(f"durable-streams-doctor/{name}")
            entry.size = len(content)
            entry.mtime = now_s
            tar.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def _sanitize_name(name: str) -> str:
    """Sanitize a name from a node so that it cannot escape its directory in the archive."""
    sanitized = "".join(char if char.isalnum() or char in "-_." else "_" for char in name)
    return sanitized.lstrip(".") or "_"
