"""Tests for the confirmation and error handling of ``admin recover``, with a fake recovery."""

import io
from collections.abc import Callable
from pathlib import Path

import pytest

from durable_streams_client.cli.main import main
from durable_streams_cluster.admin.offline import Recovered
from durable_streams_cluster.cli import recover as cli_recover
from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import EntryId, Member, Membership
from durable_streams_cluster.replica.unsafe_recovery import Found, Held
from durable_streams_cluster.storage.identity import StoredIdentity

N1 = NodeId("n1")
LAST = EntryId(Term(3), Index(9))
HELD = Held(Term(3), LAST, LAST, Membership(tuple(Member(NodeId(f"n{number}"), number) for number in (1, 2, 3))))


class Terminal(io.StringIO):
    """Standard input that reports itself as a terminal."""

    def isatty(self) -> bool:
        return True


@pytest.fixture
def recovered(monkeypatch: pytest.MonkeyPatch) -> list[Found]:
    """Replace the inspection and the recovery with fakes, and return the list of recovered directories."""
    done: list[Found] = []

    def recover(found: Found, _: Callable[[int], int]) -> Recovered:
        done.append(found)
        return Recovered(found, StoredIdentity(N1, 77, "c-new", begun=True))

    monkeypatch.setattr(cli_recover, "inspect_data_dir", lambda path: Found(str(path), N1, 1, "c-old", HELD))
    monkeypatch.setattr(cli_recover, "recover", recover)
    return done


@pytest.mark.parametrize(("typed", "code"), [("c-old\n", 0), ("c-new\n", 1), ("yes\n", 1), ("", 1)])
def test_the_id_is_typed(
    typed: str,
    code: int,
    recovered: list[Found],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr("sys.stdin", Terminal(typed))
    assert main(["admin", "recover", "--unsafe", "/n1/", "/n1"], environ={}) == code
    out, err = capsys.readouterr()
    assert "WARNING: this replaces cluster c-old" in err
    assert "type the ID of the old cluster (c-old): " in err
    assert "STATE\n/n1" in out, "the table is printed before the prompt"
    assert [found.directory for found in recovered] == ([] if code else [str(Path("/n1"))])
    assert ("/n1 now belongs to cluster c-new" in out) is (code == 0)
    assert ("Nothing was changed" in err) is (code == 1)


def test_a_file_that_the_next_start_writes_is_a_warning(
    recovered: list[Found], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    does = cli_recover.recover

    def recover(found: Found, draw: Callable[[int], int]) -> Recovered:
        return does(found, draw)._replace(late="identity cannot be written: No space left on device")

    monkeypatch.setattr(cli_recover, "recover", recover)
    assert main(["admin", "recover", "--unsafe", "--yes", "c-old", "/n1"], environ={}) == 0
    out, err = capsys.readouterr()
    assert recovered
    assert "/n1 now belongs to cluster c-new" in out
    assert "WARNING: recovered, but the file 'identity' will be written at the next start: identity cannot be" in err


@pytest.mark.parametrize("flags", [[], ["--unsafe", "--yes", "c-old"]])
def test_while_one_cannot_be_read_nothing_is_offered(
    flags: list[str], recovered: list[Found], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    sound = cli_recover.inspect_data_dir

    def look(path: Path) -> Found:
        if path.name != "n1":
            raise StorageError(f"cannot read {path}")
        return sound(path)

    monkeypatch.setattr(cli_recover, "inspect_data_dir", look)
    assert main(["admin", "recover", *flags, "/n1", "/n2", "/n3"], environ={}) == 1
    out, err = capsys.readouterr()
    assert (out, err) == ("", "durable-streams: error: cannot read /n2\n")
    assert not recovered
