"""The identity file: its instance ID is generated once, persists, and is bound to one node name."""

import json
import zlib
from pathlib import Path

import pytest

from durable_streams_cluster.common.errors import ConfigError, CorruptData, NewerBuildRequired, StorageError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import Member, Membership
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity

N1 = NodeId("n1")
N2 = NodeId("n2")
INITIAL_MEMBERS = (Member(N1, 7, "host:1"), Member(N2, 2**63 - 1, "[::1]:2", is_voter=False, auto_promote=True))


def forbid_random_bits(bits: int) -> int:
    raise AssertionError(f"requested {bits} random bits although the directory already has an instance ID")


@pytest.mark.parametrize(
    "identity",
    [
        StoredIdentity(N1, 7),
        StoredIdentity(N1, 7, "c-1", INITIAL_MEMBERS),
        StoredIdentity(N1, 7, "c-1", INITIAL_MEMBERS, bootstrapped=True),
        StoredIdentity(N1, 7, "c-1", bootstrapped=True),
    ],
)
def test_round_trip(tmp_path: Path, identity: StoredIdentity) -> None:
    IdentityFile(tmp_path).write(identity)
    assert IdentityFile(tmp_path).read() == identity
    assert IdentityFile(tmp_path).open(N1, forbid_random_bits) == identity


def test_only_initial_members_have_initial_membership() -> None:
    assert StoredIdentity(N1, 7, "c-1", INITIAL_MEMBERS, bootstrapped=True).initial_membership == Membership(
        INITIAL_MEMBERS
    )
    assert StoredIdentity(N1, 7, "c-1", bootstrapped=True).initial_membership == Membership()


def test_generates_instance_id_once(tmp_path: Path) -> None:
    requested_bits: list[int] = []

    def random_bits(bits: int) -> int:
        requested_bits.append(bits)
        return 5

    file = IdentityFile(tmp_path)
    assert file.read() is None
    assert file.open(N1, random_bits) == StoredIdentity(N1, 5)
    assert file.open(N1, random_bits) == file.read() == StoredIdentity(N1, 5)
    assert requested_bits == [63]


def test_instance_id_is_never_zero(tmp_path: Path) -> None:
    assert IdentityFile(tmp_path).open(N1, lambda _: 0).instance_id == 1


def test_rejects_directory_of_another_node(tmp_path: Path) -> None:
    file = IdentityFile(tmp_path)
    file.write(StoredIdentity(N1, 7))
    with pytest.raises(ConfigError, match=r"belongs to node n1, but this node is n2 \(--node\)"):
        file.open(N2, forbid_random_bits)
    assert file.read() == StoredIdentity(N1, 7)


CORRUPT_CONTENTS = {
    "empty": b"",
    "truncated": b'{"node":"n1","instance_id":7',
    "not an object": b"[1]",
    "missing instance ID": b'{"node":"n1"}',
    "string instance ID": b'{"node":"n1","instance_id":"7"}',
    "zero": b'{"node":"n1","instance_id":0}',
    "negative": b'{"node":"n1","instance_id":-7}',
    "too large": b'{"node":"n1","instance_id":9223372036854775808}',
    "much too large": b'{"node":"n1","instance_id":%s}' % (b"9" * 5000),
    "member with ID zero": b'{"node":"n1","instance_id":7,"initial_members":[["n1",0,"host:1",true,false]]}',
    "invalid member": b'{"node":"n1","instance_id":7,"cluster":"c","initial_members":[{}]}',
    "invalid UTF-8": b'{"node":"\xff","instance_id":7}',
    "deep": b'{"node":"n1","instance_id":7,"peers":' + b"[" * 1_000_000 + b"]" * 1_000_000 + b"}",
}


@pytest.mark.parametrize("content", CORRUPT_CONTENTS.values(), ids=CORRUPT_CONTENTS)
def test_rejects_corrupt_file_without_modifying_it(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "identity"
    path.write_bytes(content)
    with pytest.raises(CorruptData, match=r"identity is corrupt: .*Next step: restore the file"):
        IdentityFile(tmp_path).open(N1, forbid_random_bits)
    assert path.read_bytes() == content


def with_checksum(text: str) -> bytes:
    return f"{text}\n{zlib.crc32(text.encode()):08x}\n".encode()


def test_detects_every_bit_flip_and_truncation(tmp_path: Path) -> None:
    file = IdentityFile(tmp_path)
    path = tmp_path / "identity"
    file.write(StoredIdentity(N1, 7, "c-1", INITIAL_MEMBERS, bootstrapped=True, peers=((N2, "host:2"),)))
    content = path.read_bytes()
    for bit in range(8 * len(content)):
        path.write_bytes(content[: bit // 8] + bytes([content[bit // 8] ^ 1 << bit % 8]) + content[bit // 8 + 1 :])
        with pytest.raises(StorageError, match="Next step"):
            file.read()
    for end in range(len(content)):
        path.write_bytes(content[:end])
        with pytest.raises(StorageError, match="Next step"):
            file.read()


def test_rejects_file_without_checksum(tmp_path: Path) -> None:
    """An unreleased build listed members by name only. If accepted, each of the three would form its own cluster."""
    path = tmp_path / "identity"
    path.write_text(json.dumps({"cluster": "c-1", "node": "n1", "instance_id": 7, "members": ["n1", "n2", "n3"]}))
    with pytest.raises(StorageError, match=r"written by an unreleased build.*Next step"):
        IdentityFile(tmp_path).open(N1, forbid_random_bits)


def test_rejects_unknown_fields(tmp_path: Path) -> None:
    (tmp_path / "identity").write_bytes(with_checksum(json.dumps({"node": "n1", "instance_id": 7, "more": [1]})))
    with pytest.raises(NewerBuildRequired, match="unknown field `more`"):
        IdentityFile(tmp_path).read()


def test_reports_read_and_write_errors(tmp_path: Path) -> None:
    (tmp_path / "identity").mkdir()
    with pytest.raises(StorageError, match=r"cannot read .*/identity:"):
        IdentityFile(tmp_path).read()
    with pytest.raises(StorageError, match=r"cannot write .*/identity:"):
        IdentityFile(tmp_path / "none").write(StoredIdentity(N1, 7))


def test_interrupted_write_keeps_previous_content(tmp_path: Path) -> None:
    file = IdentityFile(tmp_path)
    file.write(StoredIdentity(N1, 7))
    (tmp_path / "identity.0123456789abcdef.part").write_text('{"node":"n1","ins')
    assert file.read() == StoredIdentity(N1, 7)
    file.write(StoredIdentity(N1, 7, "c-1", INITIAL_MEMBERS))
    assert file.read() == StoredIdentity(N1, 7, "c-1", INITIAL_MEMBERS)
