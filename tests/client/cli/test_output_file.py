"""The files, links, pipes and standard streams that commands write to and read from."""

import io
import os
import sys
from pathlib import Path
from uuid import uuid4

import pytest

from durable_streams_client.cli import main
from durable_streams_client.cli.output_file import open_output
from tests.support.server_process import LOOPBACK, Server

posix_only = pytest.mark.skipif(sys.platform == "win32", reason="needs symbolic links, named pipes and /dev/fd")


def write(path: Path | str, *, overwrite: bool = True) -> None:
    with open_output(str(path), overwrite=overwrite) as output:
        output.write(b"new")


def test_keeps_file_that_is_named_like_a_temporary_one(tmp_path: Path) -> None:
    (tmp_path / "out.part").write_bytes(b"mine")
    write(tmp_path / "out")
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"out": b"new", "out.part": b"mine"}


@pytest.mark.parametrize("name", ["file", "missing"])
def test_rejects_trailing_slash(tmp_path: Path, name: str) -> None:
    (tmp_path / "file").write_bytes(b"previous")
    with pytest.raises(IsADirectoryError, match="the name of a file"):
        write(f"{tmp_path / name}/")
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"file": b"previous"}


@posix_only
@pytest.mark.parametrize("is_dangling", [False, True])
def test_follows_symlink(tmp_path: Path, is_dangling: bool) -> None:
    if not is_dangling:
        (tmp_path / "target").write_bytes(b"previous")
    (tmp_path / "link").symlink_to("target")
    write(tmp_path / "link")
    assert (tmp_path / "link").is_symlink()
    assert (tmp_path / "target").read_bytes() == b"new"


@posix_only
@pytest.mark.parametrize("overwrite", [False, True])
def test_writes_to_named_pipe(tmp_path: Path, overwrite: bool) -> None:
    os.mkfifo(tmp_path / "pipe")
    with open(os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        write(tmp_path / "pipe", overwrite=overwrite)
        assert reader.read() == b"new"


@posix_only
def test_writes_to_standard_output_that_is_a_file(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "stdout").symlink_to("/dev/fd/1")
    os.write(1, b"header ")
    write(tmp_path / "stdout")
    assert capfd.readouterr().out == "header new"


@posix_only
def test_appends_to_inherited_descriptor(tmp_path: Path) -> None:
    (tmp_path / "log").write_bytes(b"header ")
    with (tmp_path / "log").open("ab") as log:
        write(f"/dev/fd/{log.fileno()}")
    assert (tmp_path / "log").read_bytes() == b"header new"


def test_failure_keeps_previous_file(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"previous")
    with pytest.raises(ConnectionError), open_output(str(tmp_path / "file")):
        raise ConnectionError
    with pytest.raises(FileExistsError):
        write(tmp_path / "file", overwrite=False)
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"previous"]


@posix_only
def test_overwrites_file_in_read_only_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"previous")
    inode = path.stat().st_ino
    monkeypatch.setattr(os, "access", lambda name, _: name != tmp_path)  # Permissions do not restrict root.
    with pytest.raises(ConnectionError), open_output(str(path)):
        raise ConnectionError
    assert path.read_bytes() == b"previous"
    write(path)
    assert path.read_bytes() == b"new"
    assert path.stat().st_ino == inode


@posix_only
@pytest.mark.parametrize(
    "command",
    [
        "export s -f out --metadata-file ./out",
        "export s -f out --metadata-file link",
        "export s --metadata-file /dev/fd/1",
        "import s --json --metadata @-",
        "migrate {url} --paths-from - --source-token-file -",
    ],
)
@pytest.mark.integration
def test_rejects_two_uses_of_one_file(
    command: str, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"{}")))
    Path("link").symlink_to("out")
    assert main.main([*command.format(url=server.url).split(), "--target", server.url], {}) == 2
    assert " both " in capfd.readouterr().err


@pytest.mark.integration
def test_reads_metadata_from_standard_input(
    server: Server, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    stream = uuid4().hex
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b'\xef\xbb\xbf{"a":1}\r\n')))
    assert main.main(["create", stream, "--metadata", "@-", "--target", server.url], {}) == 0
    capfd.readouterr()
    assert main.main(["metadata", stream, "--target", server.url], {}) == 0
    assert capfd.readouterr().out == '{"a":1}\n'


@posix_only
@pytest.mark.integration
def test_export_and_import_use_what_the_name_refers_to(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("DURABLE_STREAMS_TARGET", f"{LOOPBACK}:{server.ports['grpc']}")
    monkeypatch.chdir(tmp_path)
    stream = uuid4().hex
    assert main.main(["import", stream, "missing", "--json"]) == 1
    assert main.main(["export", stream]) == 3, "the failed import must not create the stream"

    Path("input").write_text("1\n")
    with Path("input").open() as source:
        monkeypatch.setattr(sys, "stdin", source)
        assert main.main(["import", stream, "-", "--json"]) == 0
    capfd.readouterr()
    Path("private").touch(0o600)
    Path("link").symlink_to("private")
    assert main.main(["export", stream, "-f", "-", "--metadata-file", "link"]) == 0
    assert capfd.readouterr().out == "1\n"
    assert Path("private").read_text() == "{}\n"
    assert Path("private").stat().st_mode & 0o777 == 0o600
    assert main.main(["export", stream, "--metadata-file", "-"]) == 2
