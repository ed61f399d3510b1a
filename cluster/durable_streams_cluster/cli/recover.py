"""``durable-streams admin recover``: form a new cluster from a surviving data directory after quorum loss."""

import argparse
import json
import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from random import SystemRandom

from durable_streams_client.cli import path_types
from durable_streams_client.cli.common import add_output_option
from durable_streams_client.cli.output import format_table_lines
from durable_streams_client.cli.parser import CommandParser
from durable_streams_cluster.admin.offline import RecoveryResult, inspect_data_dir, recover
from durable_streams_cluster.cli.process import EXIT_FAULT, EXIT_OK, reports_config_errors
from durable_streams_cluster.common.errors import ConfigError, DataDirLocked, StorageError
from durable_streams_cluster.replica.unsafe_recovery import DataDirInfo, RecoveryPlan, plan_recovery
from durable_streams_cluster.routing.directory_cache import DirectoryFile
from durable_streams_cluster.telemetry import logs

_DESCRIPTION = """\
Recover a cluster after a majority of its nodes and their disks are permanently lost. This creates a new one-node
cluster from the most up-to-date data directory. Writes that only the lost nodes had are lost, even if acknowledged.

Without --unsafe, no data is changed: the command reads the directories, which must be writable, and reports
what it would do. Name every remaining directory, including corrupt ones, and stop their nodes first. Recovery is
rejected if a majority of the directories is intact (start those nodes instead), or if one is inaccessible, because it
may still be intact.

With several shards, run the command for each shard that has lost its majority, with the directories of that shard.
"""
_EPILOG = """\
With --unsafe, the chosen directory gets a new cluster ID, and its node becomes the only member. Reads at offsets in the
lost data get 410, and those offsets are never reused. Start the node as before, and let the others join with empty
directories: their old ones can never rejoin. Interrupting the command is safe: the directory is then either unchanged
or recovered. Run it as the user that owns the directories: --unsafe refuses to run as root for another user's store.

examples:
  durable-streams admin recover /mnt/n1 /mnt/n2 /mnt/n3
  durable-streams admin recover --unsafe /mnt/n1 /mnt/n2 /mnt/n3
  durable-streams admin recover --unsafe --yes c-0123456789abcdef /var/lib/durable-streams

exit codes: 0 success, 1 rejected, 2 usage error, wrong user, or a directory that is not a data directory or is in use
"""


def configure(parser: CommandParser) -> None:
    """Define ``admin recover``."""
    parser.define(_run, _DESCRIPTION, _EPILOG)
    parser.add_argument(
        "directories",
        metavar="DIR",
        type=path_types.local_path,
        nargs="+",
        help="the data directory of a stopped member",
    )
    parser.add_argument("--unsafe", action="store_true", help="perform the recovery (default: dry run)")
    parser.add_argument(
        "--from",
        metavar="DIR",
        type=path_types.local_path,
        dest="source",
        help="use this directory, not the most up-to-date one",
    )
    parser.add_argument("--yes", metavar="CLUSTER", help="confirm with the old cluster's ID instead of at a prompt")
    add_output_option(parser)


@reports_config_errors
def _run(parser: CommandParser, argv: list[str], _environ: Mapping[str, str]) -> int:
    options = parser.parse_args(argv)
    if options.yes is not None and not options.unsafe:
        parser.error("--yes requires --unsafe")
    directories = list(dict.fromkeys(map(Path, options.directories)))
    if options.unsafe and os.geteuid() == 0:
        _check_owned_by_root(directories, argv)
    try:
        reports = [inspect_data_dir(path) for path in directories]
        plan = plan_recovery(reports, str(Path(options.source)) if options.source is not None else None)
        as_json = options.output == "json"
        if not as_json:
            _print(_format_table(reports, plan))
        recovered = _recover(options, plan)
    except DataDirLocked as error:
        raise ConfigError(f"{error}. Next step: stop that node and all other nodes of the cluster") from error
    except (StorageError, ValueError) as error:
        _report(f"error: {error}")
        return EXIT_FAULT
    if as_json:
        _print(_format_json(reports, plan, recovered))
    elif recovered is not None:
        _print(_format_result(recovered))
    if recovered is not None and recovered.identity_file_error:
        _report(
            "WARNING: recovered, but the file 'identity' will be written at the next start: "
            f"{recovered.identity_file_error}"
        )
    is_rejected = plan.source is None or (options.unsafe and recovered is None)
    return EXIT_FAULT if is_rejected else EXIT_OK


def _check_owned_by_root(directories: Sequence[Path], argv: Sequence[str]) -> None:
    """Raise ConfigError if another user owns a store, because that user could not use the files that root creates."""
    for directory in directories:
        db = directory / "db"
        try:
            status = db.stat()
        except OSError:  # The inspection reports a missing or inaccessible store.
            continue
        if status.st_uid != 0:
            # Unlike runuser and sudo, setpriv accepts a user ID that has no account.
            as_owner = ["setpriv", f"--reuid={status.st_uid}", f"--regid={status.st_gid}", "--clear-groups"]
            command = shlex.join([*as_owner, sys.argv[0], "admin", "recover", *argv])
            raise ConfigError(
                f"refusing to recover as root, because {db} belongs to user ID {status.st_uid}, which could not use "
                "the new files. Nothing was changed. Next step: make sure that this user owns every directory that "
                f"you have named, and run: {command}"
            )


def _recover(options: argparse.Namespace, plan: RecoveryPlan) -> RecoveryResult | None:
    """Perform the recovery if ``--unsafe`` is set and the user confirms. Return None otherwise."""
    if plan.source is None:
        _report(f"rejected: {plan.rejection}")
        return None
    if _is_shard(plan.source) and DirectoryFile(Path(plan.source.directory)).load() is None:
        _report(
            f"rejected: {plan.source.directory} has no readable file 'directory', which the recovered shard needs to "
            "take its place in the deployment. Next step: copy that file from the data directory of any other node"
        )
        return None
    cluster = plan.source.cluster
    verb = "replaces" if options.unsafe else "would replace"
    _report(f"WARNING: this {verb} cluster {cluster} with a new one, created from {plan.source.directory}")
    for text in plan.possible_losses:
        _report(f"WARNING: {text}")
    if plan.source.objects:
        _report(
            "WARNING: if this directory is older than the deletion delay (at most 24 hours), objects that it needs may "
            f"have been deleted from the bucket. Check with: admin verify {plan.source.directory} --bucket URL"
        )
    if not options.unsafe:
        _report("dry run: nothing was changed. To recover, repeat the command with --unsafe")
        return None
    if options.yes is None and not sys.stdin.isatty():
        raise ConfigError(f"cannot prompt for confirmation without a terminal. Next step: add --yes {cluster}")
    if options.yes is None:
        sys.stderr.write(f"To continue, type the ID of the old cluster ({cluster}): ")
        sys.stderr.flush()
    confirmation = sys.stdin.readline().strip() if options.yes is None else options.yes
    if confirmation != cluster:
        _report(f"rejected: {confirmation!r} does not match the cluster ID {cluster}. Nothing was changed")
        return None
    return recover(plan.source, SystemRandom().randrange)


def _is_shard(report: DataDirInfo) -> bool:
    return report.summary is not None and report.summary.shard_count > 1


# --- Output


def _format_table(reports: Sequence[DataDirInfo], plan: RecoveryPlan) -> str:
    rows = [["DIRECTORY", "NODE", "INSTANCE ID", "CLUSTER", "VOTERS", "TERM", "LAST TERM", "LAST", "APPLIED", "STATE"]]
    rows += [_table_row(report, plan) for report in reports]
    lines = format_table_lines([[logs.escape(cell) for cell in row] for row in rows])
    notes = [logs.escape(f"{each.directory} is corrupt: {each.corruption}") for each in reports if each.corruption]
    return "\n".join([*lines, *([""] if notes else []), *notes]) + "\n"


def _format_result(recovered: RecoveryResult) -> str:
    node = recovered.identity.node
    cluster = recovered.identity.cluster
    note = "This shard accepts writes once it has reached all other shards.\n" if _is_shard(recovered.before) else ""
    if prefixes := ", ".join(sorted({row.prefix for row in recovered.before.objects})):
        note += (
            f"Keep the bucket setting. The cluster copies its objects from {prefixes} to a new prefix.\n"
            "Remove an old prefix only when the new one exists and durable_streams_bucket_inherited_objects is 0.\n"
        )
    return (
        f"{logs.escape(recovered.before.directory)} now belongs to cluster {cluster}, with {node} as its only member.\n"
        f"Start {node} as before. Then start the other nodes on new directories, with --join and the peer address "
        f"of {node}.\nDo not start any node on one of the other old directories.\n{note}"
    )


def _table_row(report: DataDirInfo, plan: RecoveryPlan) -> list[str]:
    identity_cells = [report.directory, report.node or "-", str(report.instance_id or "-"), report.cluster or "-"]
    if report.corruption:
        state = "corrupt"
    elif report is plan.source:
        state = "chosen"
    else:
        state = "intact"
    if (log_state := report.summary) is None:
        return [*identity_cells, "-", "-", "-", "-", "-", state]
    numbers = (log_state.term, log_state.last.term, log_state.last.index, log_state.applied.index)
    return [*identity_cells, ",".join(log_state.membership.voters), *map(str, numbers), state]


def _format_json(reports: Sequence[DataDirInfo], plan: RecoveryPlan, recovered: RecoveryResult | None) -> str:
    document = {
        "directories": [_directory_fields(report) for report in reports],
        "chosen": plan.source.directory if plan.source is not None else None,
        "rejection": plan.rejection or None,
        "may_be_lost": list(plan.possible_losses),
        "recovered": None
        if recovered is None
        else {
            "directory": recovered.before.directory,
            "node": recovered.identity.node,
            "instance_id": str(recovered.identity.instance_id),
            "cluster": recovered.identity.cluster,
        },
    }
    return json.dumps(document, indent=2) + "\n"


def _directory_fields(report: DataDirInfo) -> dict[str, object]:
    log_state = report.summary
    fields: dict[str, object] = {
        "directory": report.directory,
        "node": report.node or None,
        # A string, as in ``admin status``: JavaScript and jq would lose digits of a 63-bit number.
        "instance_id": str(report.instance_id) if report.instance_id else None,
        "cluster": report.cluster or None,
        "corruption": report.corruption or None,
    }
    if log_state is None:
        return fields | dict.fromkeys(("voters", "term", "last_term", "last_index", "applied_index"))
    return fields | {
        "voters": list(log_state.membership.voters),
        "term": log_state.term,
        "last_term": log_state.last.term,
        "last_index": log_state.last.index,
        "applied_index": log_state.applied.index,
    }


def _print(text: str) -> None:
    sys.stdout.write(text)
    sys.stdout.flush()


def _report(text: str) -> None:
    sys.stderr.write(f"durable-streams: {logs.escape(text)}\n")
