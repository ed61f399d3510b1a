"""Tests for the confirmation and error handling of ``admin recover``, with a fake recovery."""

import io
from collections.abc import Callable
from pathlib import Path

import pytest

from durable_streams_client.cli.main import main
from durable_streams_cluster.admin.offline import RecoveryResult
from durable_streams_cluster.cli import recover as cli_recover
from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import EntryId, Member, Membership
from durable_streams_cluster.replica.unsafe_recovery import DataDirInfo, LogSummary
from durable_streams_cluster.storage.identity import StoredIdentity

N1 = NodeId("n1")
LAST = EntryId(Term(3), Index(9))
LOG_STATE = LogSummary(
    Term(3), LAST, LAST, Membership(tuple(Member(NodeId(f"n{number}"), number) for number in (1, 2, 3)))
)


class FakeTerminal(io.StringIO):
    """Standard input that reports itself as a terminal."""

    def isatty(self) -> bool:
        return True


@pytest.fixture
def recovered(monkeypatch: pytest.MonkeyPatch) -> list[DataDirInfo]:
    """Replace the inspection and the recovery with fakes, and return the list of recovered directories."""
    calls: list[DataDirInfo] = []

    def recover(report: DataDirInfo, _: Callable[[int], int]) -> RecoveryResult:
        calls.append(report)
        return RecoveryResult(report, StoredIdentity(N1, 77, "c-new", bootstrapped=True))

    monkeypatch.setattr(cli_recover, "inspect_data_dir", lambda path: DataDirInfo(str(path), N1, 1, "c-old", LOG_STATE))
    monkeypatch.setattr(cli_recover, "recover", recover)
    return calls


@pytest.mark.parametrize(("typed", "code"), [("c-old\n", 0), ("c-new\n", 1), ("yes\n", 1), ("", 1)])
def test_requires_typed_cluster_id(
    typed: str,
    code: int,
    recovered: list[DataDirInfo],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr("sys.stdin", FakeTerminal(typed))
    assert main(["admin", "recover", "--unsafe", "/n1/", "/n1"], environ={}) == code
    out, err = capsys.readouterr()
    assert "WARNING: this replaces cluster c-old" in err
    assert "type the ID of the old cluster (c-old): " in err
    assert "STATE\n/n1" in out, "the table is printed before the prompt"
    assert [report.directory for report in recovered] == ([] if code else [str(Path("/n1"))])
    assert ("/n1 now belongs to cluster c-new" in out) is (code == 0)
    assert ("Nothing was changed" in err) is (code == 1)


def test_warns_if_identity_file_is_not_written(
    recovered: list[DataDirInfo], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fake_recover = cli_recover.recover

    def recover(report: DataDirInfo, randrange: Callable[[int], int]) -> RecoveryResult:
        return fake_recover(report, randrange)._replace(
            identity_file_error="identity cannot be written: No space left on device"
        )

    monkeypatch.setattr(cli_recover, "recover", recover)
    assert main(["admin", "recover", "--unsafe", "--yes", "c-old", "/n1"], environ={}) == 0
    out, err = capsys.readouterr()
    assert recovered
    assert "/n1 now belongs to cluster c-new" in out
    assert "WARNING: recovered, but the file 'identity' will be written at the next start: identity cannot be" in err


@pytest.mark.parametrize("flags", [[], ["--unsafe", "--yes", "c-old"]])
def test_rejects_recovery_if_a_directory_is_unreadable(
    flags: list[str], recovered: list[DataDirInfo], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    inspect_intact = cli_recover.inspect_data_dir

    def inspect(path: Path) -> DataDirInfo:
        if path.name != "n1":
            raise StorageError(f"cannot read {path}")
        return inspect_intact(path)

    monkeypatch.setattr(cli_recover, "inspect_data_dir", inspect)
    assert main(["admin", "recover", *flags, "/n1", "/n2", "/n3"], environ={}) == 1
    out, err = capsys.readouterr()
    assert (out, err) == ("", "durable-streams: error: cannot read /n2\n")
    assert not recovered
