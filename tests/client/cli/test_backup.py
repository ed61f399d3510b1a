"""The output of ``admin backup``."""

from durable_streams_client.admin.backup.manifest import Manifest, ShardBackup
from durable_streams_client.cli.backup import _format_table


def test_list_names_the_node_of_each_shard() -> None:
    shards = tuple(ShardBackup(node, "7", 1, 2, 0, "0.1.0", 1, (), 1, is_sealed=False) for node in ("n2", "n1"))
    header, row = _format_table([Manifest("b", "2026-01-01T00:00:00Z", "c-1", shards)]).splitlines()
    assert row[header.index("NODE") :].split()[0] == "n2,n1"


def test_list_marks_final_backups() -> None:
    shards = [ShardBackup("n1", "7", 1, 2, 0, "0.1.0", 1, (), 1, is_sealed) for is_sealed in (False, True)]
    table = _format_table([Manifest("b", "2026-01-01T00:00:00Z", "c-1", (shard,)) for shard in shards])
    assert [line.split()[-1] for line in table.splitlines()] == ["FINAL", "no", "yes"]
