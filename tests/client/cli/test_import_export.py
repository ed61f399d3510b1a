"""Tests for ``durable-streams export`` and ``import``."""

import os
import pty
import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest

from durable_streams_client.cli import main
from durable_streams_client.cli.import_export import RecordDecoder, encode_page
from durable_streams_client.types import Page
from tests.support.server_process import LOOPBACK, Server, running_server

BYTES = (b"one\n", b"\xff\x00", "t\u00e9xt".encode())
MESSAGES = (b'{"a": 1},[2]', b'"x,]\\"y"')


def make_page(bodies: tuple[bytes, ...], content_type: str, stream: str = "1-1") -> Page:
    return Page(bodies, "a", "b", True, False, content_type, 0, stream)


@pytest.mark.parametrize("block", [1, 3, 10_000])
@pytest.mark.parametrize(
    ("format_", "json"), [("jsonl", False), ("jsonl", True), ("delimited", False), ("delimited", True), ("raw", True)]
)
def test_export_import_round_trip(format_: str, block: int, *, json: bool) -> None:
    encoded = encode_page(make_page(MESSAGES if json else BYTES, "application/json" if json else "a/b"), format_)
    decoder = RecordDecoder(format_, json_stream=json)
    records = [
        record for start in range(0, len(encoded), block) for record in decoder.feed(encoded[start : start + block])
    ]
    records += decoder.finish()
    assert tuple(records) == ((b'{"a": 1}', b"[2]", b'"x,]\\"y"') if json else BYTES)


def test_raw_format_passes_bytes_through() -> None:
    assert encode_page(make_page(BYTES, "a/b"), "raw") == b"".join(BYTES)
    decoder = RecordDecoder("raw", json_stream=False)
    assert [*decoder.feed(b"a\n\x00"), *decoder.feed(b""), *decoder.finish()] == [b"a\n\x00"]


@pytest.mark.parametrize(
    ("format_", "json", "data", "expected"),
    [
        ("jsonl", False, b'"a"\nb\n', "line 2 is not JSON"),
        ("jsonl", False, b"7\n", "line 1 is neither a string nor"),
        ("jsonl", False, b'{"base64": "!"}\n', "line 1: invalid base64"),
        ("jsonl", False, b'{"base64": 7}\n', "line 1: invalid base64"),
        ("jsonl", True, b"1\n{", "line 2 is not JSON"),
        ("delimited", False, b"\x00\x00\x00\x05abc", "truncated record: the file ends 7 bytes after"),
        ("delimited", False, b"\xff\xff\xff\xffabc", "is the file in the delimited format"),
    ],
)
def test_rejects_malformed_input(format_: str, data: bytes, expected: str, *, json: bool) -> None:
    decoder = RecordDecoder(format_, json_stream=json)
    with pytest.raises(ValueError, match=expected):
        [*decoder.feed(data), *decoder.finish()]


def test_rejects_framed_format_without_append_boundaries() -> None:
    with pytest.raises(ValueError, match="format jsonl needs append boundaries, which HTTP does not preserve"):
        encode_page(make_page(BYTES, "a/b", stream=""), "jsonl")


@pytest.mark.integration
def test_copies_stream_to_another_cluster_through_a_file(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    monkeypatch.setenv("DURABLE_STREAMS_TARGET", f"{LOOPBACK}:{server.ports['grpc']}")
    path = uuid4().hex
    file = tmp_path / "chat.jsonl"
    assert main.main(["create", path, "--json"]) == 0
    for number in range(3):
        assert main.main(["append", path, f'{{"n": {number}}}']) == 0
    capfdbinary.readouterr()
    assert main.main(["export", path, "-f", str(file)]) == 0
    assert file.read_bytes() == b'{"n": 0}\n{"n": 1}\n{"n": 2}\n'
    assert [entry.name for entry in tmp_path.iterdir()] == ["chat.jsonl"]
    assert main.main(["export", path, "--format", "delimited"]) == 0
    assert capfdbinary.readouterr().out.startswith(b'\x00\x00\x00\x08{"n": 0}')
    with running_server("--in-memory") as other:
        target = ("--target", f"http://{LOOPBACK}:{other.ports['http']}")
        assert main.main(["import", "copy", str(file), "--json", "--close", *target]) == 0
        assert main.main(["read", "copy", *target]) == 0
        assert capfdbinary.readouterr().out == file.read_bytes()
        assert main.main(["import", "copy", str(file), *target]) == 1, "the stream is closed"
        assert main.main(["import", "none", str(file), *target]) == 3
        assert main.main(["import", "new", str(tmp_path / "none"), "--json", *target]) == 1
        err = capfdbinary.readouterr().err.decode()
        assert f"{tmp_path}/none: No such file or directory" in err
        assert "stream none does not exist: to create it, pass --json or --content-type" in err
    file.write_bytes(b"1\nnonsense\n")
    assert main.main(["import", path, str(file)]) == 1
    expected_error = b"line 2 is not JSON"
    assert expected_error in (err_bytes := capfdbinary.readouterr().err)
    assert b"The first 1 record(s) were stored" in err_bytes
    assert main.main(["read", path]) == 0
    assert capfdbinary.readouterr().out.endswith(b'{"n": 2}\n1\n')
    file.write_bytes(b"nonsense\n")
    assert main.main(["import", path, str(file)]) == 2


@pytest.mark.integration
def test_metadata_survives_export_and_import(
    server: Server, tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(*arguments: str, status: int = 0) -> tuple[str, str]:
        assert main.main([*arguments, "--target", f"{LOOPBACK}:{server.ports['grpc']}"]) == status
        return capfd.readouterr()

    monkeypatch.chdir(tmp_path)
    run("create", "meta/1", "--json", "--metadata", '{"title": "old"}')
    run("metadata", "meta/1", '{"price": 1.10}')
    run("metadata", "meta/1", "{}", "--if-match", "0-0-0", status=1)
    assert "--metadata-file" in run("export", "meta/1", "-f", "records")[1]
    run("export", "meta/1", "-f", "records", "--metadata-file", "metadata")
    run("import", "meta/2", "records", "--json", "--metadata", "@metadata")
    assert run("metadata", "meta/2")[0] == '{"price":1.10}\n'
    assert run("list", "meta/2", "--long")[0].endswith('{"price": 1.10}\n')


def test_multiline_message_keeps_number_precision_and_duplicate_keys() -> None:
    sent = b'{\n "price": 0.1234567890123456789, "a" :1,\r\n"a":2, "big": 1e400, "s": "a  \\" b" }'
    assert encode_page(make_page((sent,), "application/json"), "jsonl") == (
        b'{"price":0.1234567890123456789,"a":1,"a":2,"big":1e400,"s":"a  \\" b"}\n'
    )


@pytest.mark.integration
def test_shows_progress_bar_on_terminal(server: Server, tmp_path: Path) -> None:
    file = tmp_path / "data"
    file.write_bytes(b"x" * 1_000_000)
    pty_reader, pty_writer = pty.openpty()
    command = [
        sys.executable,
        "-m",
        "durable_streams_client.cli",
        "import",
        uuid4().hex,
        str(file),
        "--content-type",
        "a/b",
    ]
    subprocess.run([*command, "--target", f"{LOOPBACK}:{server.ports['grpc']}"], stderr=pty_writer, check=True)
    os.close(pty_writer)
    with open(pty_reader, "rb", buffering=0) as bar:
        assert b"[==============================] 100%  1.0 MB of 1.0 MB\r\n" in bar.read(10_000)
