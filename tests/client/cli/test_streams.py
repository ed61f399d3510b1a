"""Tests for the stream commands, against a real node."""

import io
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from pathlib import Path
from types import SimpleNamespace
from uuid import uuid4

import pytest

from durable_streams_client import Client, PrefixEvent, StreamClosed
from durable_streams_client.cli import main
from tests.support.server_process import LOOPBACK, Server

pytestmark = pytest.mark.integration

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def run(target: str, monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes]) -> Run:
    monkeypatch.setenv("DURABLE_STREAMS_TARGET", target)

    def command(*argv: str, stdin: bytes | None = None) -> tuple[int, str, str]:
        read_fd, write_fd = os.pipe()
        with io.FileIO(read_fd) as source, io.FileIO(write_fd, "w") as sink:

            def feed_stdin() -> None:
                sink.write(stdin or b"")
                sink.close()

            feeder = threading.Thread(target=feed_stdin)
            feeder.start()
            monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=source, isatty=lambda: False))
            code = main.main(argv)
            feeder.join()
        out, err = capfdbinary.readouterr()
        return code, out.decode(), err.decode()

    return command


def test_lists_and_deletes_forks_of_deleted_stream(run: Run) -> None:
    source, fork, nested, other = (f"{uuid4().hex}/{name}" for name in ("source", "fork", "nested", "other"))
    for command in (("create", source), ("create", other), ("fork", source, fork), ("fork", fork, nested)):
        assert run(*command)[0] == 0
    assert run("delete", source)[0] == run("delete", fork)[0] == 0
    assert run("list", "--forks-of", source, "--no-header")[1].split()[::4] == [nested]
    assert run("delete", source, "--forks-only") == (0, f"deleted: {nested}\n", "")
    assert run("create", source)[0] == run("head", other)[0] == 0


def test_measures_prefix_and_deletes_it_only_if_confirmed(run: Run) -> None:
    prefix = f"{uuid4().hex}/"
    for name in ("a/1", "a/2"):
        assert run("append", prefix + name, "abc", "--create")[0] == 0
    assert run("delete-prefix", "", "--yes")[0] == run("delete-prefix", prefix, "--all", "--yes")[0] == 2
    assert run("delete-prefix", prefix)[:2] == (2, run("usage", prefix)[1])
    row = {"prefix": f"{prefix}a/", "streams": 2, "sizeBytes": 6, "forkedStreams": 0}
    assert json.loads(run("usage", prefix, "-o", "json")[1]) == row
    assert run("delete-prefix", prefix, "--yes")[1].split()[-4:] == ["deleted", "2", "6", "0"]
    assert run("usage", prefix, "-o", "json") == (0, "", "")


def test_stream_lifecycle(run: Run) -> None:
    path = uuid4().hex
    assert run("create", path, "--json", "--ttl", "1h") == (0, f"created: {path} (application/json)\n", "")
    assert run("create", path, "--json", "--ttl", "1h")[1].startswith("already exists")
    code, first, _ = run("append", path, '{"say": "hi"}')
    assert (code, len(first)) == (0, 34)
    run("write", path, "--batch-json", '[1, {"a":"b"}]')
    run("append", path, "--json", stdin=b"[1,\n2]\n")
    assert run("read", path)[1] == '{"say": "hi"}\n1\n{"a":"b"}\n[1,2]\n'
    assert run("read", path, "--offset", first.strip())[1].startswith("1\n")
    (row,) = map(json.loads, run("read", path, "-o", "json")[1].splitlines())
    assert row["messages"] == [{"say": "hi"}, 1, {"a": "b"}, [1, 2]]
    head = json.loads(run("head", path, "-o", "json")[1])
    assert (head["contentType"], head["nextOffset"], head["ttlSeconds"]) == (
        "application/json",
        row["nextOffset"],
        3600,
    )
    assert run("head", path)[1].splitlines()[0] == "contentType      application/json"
    assert run("fork", path, f"{path}/f", "--offset", first.strip())[0] == 0
    assert run("read", f"{path}/f")[1] == '{"say": "hi"}\n'
    listed = [json.loads(line)["path"] for line in run("list", path, "-o", "json")[1].splitlines()]
    assert listed == [path, f"{path}/f"]
    code, out, err = run("list", path, "--limit", "1")
    assert (code, [line.split()[0] for line in out.splitlines()]) == (0, ["PATH", path])
    assert "there may be more" in err
    assert run("close", path)[0] == 0
    assert run("delete", path) == (0, "", "")
    code, out, err = run("read", path)
    assert (code, out) == (3, "")
    assert err.startswith(f"durable-streams: error: {path}: this stream was deleted")


def test_list_prints_aligned_table_with_optional_header(run: Run) -> None:
    prefix = uuid4().hex[:8]
    run("create", f"{prefix}/a", "--content-type", "application/vnd.example.long+xml", "--closed")
    run("create", f"{prefix}/日本", "--content-type", "text/plain")
    first, second = (json.loads(line)["nextOffset"] for line in run("list", prefix, "-o", "json")[1].splitlines())
    assert run("list", prefix)[1].splitlines() == [
        "PATH           CONTENT TYPE                      STATE   NEXT OFFSET",
        f"{prefix}/a     application/vnd.example.long+xml  closed  {first}",
        f"{prefix}/日本  text/plain                        open    {second}",
    ]
    assert run("list", prefix, "--no-header")[1].splitlines() == run("list", prefix)[1].splitlines()[1:]
    assert run("list", f"{prefix}/none", "--no-header") == (0, "", "")


@pytest.mark.parametrize("root", ["/", "/v1/stream", "/v1/stream/"])
def test_list_accepts_root_as_empty_prefix(run: Run, root: str) -> None:
    path = uuid4().hex
    run("create", path)
    assert path in run("list", root, "--after", path[:-1])[1]


def test_list_continues_in_descending_order(run: Run) -> None:
    prefix = f"{uuid4().hex}/"
    for name in "abc":
        run("create", prefix + name)
    _, out, err = run("list", prefix, "--descending", "--after", f"{prefix}c", "--limit", "1", "--no-header")
    assert [line.split()[0] for line in out.splitlines()] == [f"{prefix}b"]
    assert f"--after '{prefix}b'" in err


def test_list_explains_asterisk_only_if_nothing_matches(run: Run) -> None:
    prefix = f"{uuid4().hex}/*"
    code, out, err = run("list", prefix, "--no-header")
    assert (code, out) == (0, "")
    assert "* is not a wildcard" in err
    run("create", prefix)
    assert run("list", prefix)[2] == ""


def test_appends_bytes_from_arguments_or_stdin(run: Run) -> None:
    path = uuid4().hex
    run("append", path, "--create", "-e", r"one\ttwo", r"three\n")
    run("append", path, "--close", stdin=b"\\n stays\n")
    assert run("read", path)[1] == "one\ttwo three\n\\n stays\n"
    assert run("tail", path, "--offset", "-1")[1] == "one\ttwo three\n\\n stays\n", "tail exits on a closed stream"
    binary = uuid4().hex
    run("append", binary, "--create", "--content-type", "application/octet-stream", stdin=b"\xff\x00")
    assert json.loads(run("read", binary, "-o", "json")[1])["base64"] == "/wA="
    assert run("append", path, "x")[0] == 1
    assert run("append", binary, "--if-match", f"{9:016d}_{9:016d}", "x")[0] == 1
    for flag in ("--close", "--lines"):
        code, _, _ = run("append", binary, "--if-match", f"{9:016d}_{9:016d}", flag, stdin=b"")
        assert code == 2, "--if-match must not be silently ignored"
    assert run("head", binary, "-o", "json")[0] == 0
    assert run("append", binary, "--seq", "b", "x")[0] == 0
    assert run("append", binary, "--seq", "a", "x")[0] == 1


@pytest.mark.parametrize("content_type", ["application/json", "text/plain"])
def test_stores_json_argument_unchanged(run: Run, content_type: str) -> None:
    for data in (r'{"path": "C:\\new"}', r'{"say": "a\nb\"\u00e9"}'):
        path = uuid4().hex
        assert run("append", path, "--create", "--content-type", content_type, data)[0] == 0
        assert run("read", path)[1].removesuffix("\n") == data


def test_escapes_option_rejects_input_that_it_cannot_expand(run: Run) -> None:
    text = uuid4().hex
    messages = uuid4().hex
    assert run("append", text, "--create", "--escapes", r"C:\\new\r\n")[0] == 0
    code, _, err = run("append", text, "-e", r"C:\temp\data")
    assert (code, r"unknown escape \d" in err) == (2, True)
    assert run("append", text, "-e", stdin=rb"a\n")[0] == 2
    assert run("read", text)[1] == "C:\\new\r\n"
    assert run("append", messages, "--create", "--json", "-e", r'"C:\\new"')[0] == 2


def test_stores_text_argument_unchanged(run: Run) -> None:
    for data in (r"C:\new", r"\\host\temp\data", r'{"say": "a\nb"}\n'):
        path = uuid4().hex
        assert run("append", path, "--create", data)[0] == 0
        assert run("read", path)[1] == data
    binary = uuid4().hex
    run("append", binary, "--create", os.fsdecode(b"\xff"))
    assert json.loads(run("read", binary, "-o", "json")[1])["base64"] == "/w=="


def test_json_output_preserves_messages_and_paths(run: Run) -> None:
    path = f"{uuid4().hex}\N{NO-BREAK SPACE}%2F?#"
    message = '{"a": 1e999, "a": 0.10000000000000000001}'
    run("append", path, "--create", "--json", message)
    assert f'"messages": [{message}]' in run("read", path, "-o", "json")[1]
    assert json.loads(run("list", path, "-o", "json")[1])["path"] == path


def test_lines_option_stops_at_line_that_is_not_one_json_value(run: Run) -> None:
    path = uuid4().hex
    code, _, err = run("append", path, "--lines", "--create", "--json", stdin=b"0\n1,2\n3\n")
    assert (code, "The first 1 record(s) were stored" in err) == (1, True)
    assert run("read", path)[1] == "0\n"
    assert run("append", path, "--lines", "--batch-json", stdin=b"[1,2]\n")[0] == 2


def test_lines_option_appends_one_record_per_line(run: Run) -> None:
    numbers = uuid4().hex
    messages = uuid4().hex
    text = "".join(f"{number}\n" for number in range(3000)) + "\n\r\n crlf\r\nend"
    assert run("append", numbers, "--lines", "--create", "--close", stdin=text.encode())[0] == 0
    assert run("read", numbers)[1] == text
    lines = b'{"a":1}\n\n [2] \r\n"x"\n'
    assert run("append", messages, "--lines", "--create", "--json", stdin=lines)[0] == 0
    assert run("read", messages)[1] == '{"a":1}\n[2]\n"x"\n'


@pytest.mark.parametrize(
    ("argv", "code", "expected"),
    [
        (["read", "no/such"], 3, "no/such: no stream at this path"),
        (["append", "no/such", "x"], 3, "no/such: "),
        (["append", "x", "--json", "{", "--create"], 2, "DATA is not JSON: "),
        (["append", "x", "--lines", "y", "--create"], 2, "--lines reads standard input"),
        (["append", "x", "--content-type", "nonsense", "--create", "y"], 1, "must be type/subtype"),
        (["read", "x", "--offset", "7"], 1, "offset must be -1, now, or an offset"),
        (["create", "a//b"], 1, "path has an empty segment"),
        (["create", "x", "--ttl", "1"], 2, "'1' is not a valid duration (examples: 500ms"),
        (["create", "x", "--expires-at", "tomorrow"], 2, "is not a timestamp with a time zone"),
        (["create", "x", "--target", "nonsense"], 2, "'nonsense' is not HOST:PORT of a node's --grpc listener"),
        (["create"], 2, "required: PATH"),
        (["list", "--limit", "0"], 2, "'0' is not a positive integer"),
        (["create", "x", "--expires-at", "1960-01-01T00:00:00Z"], 2, "the year must be from 1970 to 9999"),
        (["append", "x", "--create", "--json", "[" * 100_000], 2, "DATA is not JSON: Expecting value"),
        (["read", "http://h:1/v1/stream/a/b?offset=-1"], 2, "not a stream path; use: a/b --target http://h:1"),
        (["fork", "x", "/v1/stream/a/b"], 2, "has no leading slash; use 'a/b'"),
        (["create", "h:1/v1/stream/a"], 2, "not a stream path; use: a --target http://h:1"),
        (["read", "/v1/stream"], 2, "use a path such as 'chats/42'"),
        (["list", "--target", "4438"], 2, "--grpc listener, such as 127.0.0.1:4438"),
        (["list", "--target", "http://"], 2, "the target URL has an invalid host or port"),
        (["list", "--target", "http://h:abc"], 2, "the target URL has an invalid host or port"),
        (["list", "--target", "http://h:99999"], 2, "the target URL has an invalid host or port"),
        (["list", "https://h"], 2, "is a URL, not a stream path"),
        (["reed", "x"], 2, "did you mean 'read'?"),
    ],
)
def test_reports_errors_without_traceback(run: Run, argv: list[str], code: int, expected: str) -> None:
    exit_code, out, err = run(*argv)
    assert (exit_code, out) == (code, "")
    assert expected in err
    assert "Traceback" not in err


def test_lone_surrogate_stays_escaped(run: Run) -> None:
    path = uuid4().hex
    run("append", path, "--create", "--json", stdin=b'["\\ud800",\n1]')
    assert run("read", path)[1] == '["\\ud800",1]\n'
    assert json.loads(run("read", path, "-o", "json")[1])["messages"] == [["\ud800", 1]]


def test_interrupt_exits_while_waiting_for_stdin(server: Server) -> None:
    # A background job inherits an ignored SIGINT from the shell, so restore the default handler.
    program = (
        "import signal, sys; signal.signal(signal.SIGINT, signal.default_int_handler); "
        "from durable_streams_client.cli.main import main; sys.exit(main(sys.argv[1:]))"
    )
    path = uuid4().hex
    target = f"{LOOPBACK}:{server.ports['grpc']}"
    command = [sys.executable, "-c", program, "append", path, "--lines", "--create"]
    with subprocess.Popen([*command, "--target", target], stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdin is not None
        process.stdin.write(b"1\n")
        process.stdin.flush()
        read = [sys.executable, "-m", "durable_streams_client.cli", "read", path, "--target", target]
        while b"1\n" not in subprocess.run(read, capture_output=True, check=False).stdout:
            pass
        process.send_signal(signal.SIGINT)
        assert process.wait(20) == -signal.SIGINT
        assert process.stderr is not None
        assert process.stderr.read() == b""


def test_unreachable_target_suggests_starting_a_node(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    code, _, err = run("read", "x", "--target", f"{LOOPBACK}:1")
    assert code == 1
    assert f"cannot connect to {LOOPBACK}:1. Next step: start a node with durable-streams serve" in err
    monkeypatch.setenv("DURABLE_STREAMS_TARGET", "nonsense")
    assert "environment DURABLE_STREAMS_TARGET" in run("read", "x")[2]


def test_tail_labels_streams_under_prefix(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    follow_prefix = Client.follow_prefix
    prefix = f"{uuid4().hex}/"

    async def follow_until_closed(client: Client, *args: str) -> AsyncIterator[PrefixEvent]:
        async with aclosing(follow_prefix(client, *args)) as events:
            async for event in events:
                yield event
                if isinstance(event, StreamClosed):
                    return

    monkeypatch.setattr(Client, "follow_prefix", follow_until_closed)
    text = f"{prefix}text"
    messages = f"{prefix}json"
    run("append", text, "a\nb", "--create", "--close")
    run("append", messages, "[1, 2.50]", "--batch-json", "--create", "--close")
    assert run("tail", "--prefix", f"{prefix}t") == (0, "", "")
    assert run("tail", "--prefix", f"{prefix}t", "--offset", "-1") == (0, f"{text}\ta\n{text}\tb\n", "")
    assert run("tail", "--prefix", f"{prefix}j", "--offset", "-1")[1] == f"{messages}\t1\n{messages}\t2.50\n"
    output = run("tail", "--prefix", f"{prefix}j", "--offset", "-1", "-o", "json")[1]
    records = [json.loads(line) for line in output.splitlines()]
    assert [(record["path"], record["event"], record.get("messages")) for record in records] == [
        (messages, "created", None),
        (messages, "data", [1, 2.5]),
        (messages, "closed", None),
    ]
    assert "cannot be combined with -n" in run("tail", "--prefix", prefix, "-n", "1")[2]


def test_tail_exits_cleanly_when_pipe_closes(server: Server) -> None:
    path = uuid4().hex
    target = f"{LOOPBACK}:{server.ports['grpc']}"
    command = [sys.executable, "-m", "durable_streams_client.cli"]
    subprocess.run([*command, "create", path, "--json", "--target", target], check=True, capture_output=True)
    tail = f"{sys.executable} -m durable_streams_client.cli tail {path} --offset -1 --target {target} | head -n 1"
    shell = ["bash", "-c", f'{tail}; echo "exit ${{PIPESTATUS[0]}}"']
    with subprocess.Popen(shell, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as reader:
        for number in range(2):
            append = [*command, "append", path, str(number), "--target", target]
            subprocess.run(append, check=True, capture_output=True)
        assert reader.stdout is not None
        assert reader.stdout.readline() == "0\n"
        # head has exited. tail notices the closed pipe when it writes the next message, at the latest.
        while reader.poll() is None:
            subprocess.run(append, check=True, capture_output=True)
        # Avoid communicate(): it would bypass the data that readline() has already buffered.
        assert reader.stderr is not None
        assert (reader.stdout.read(), reader.stderr.read()) == ("exit 0\n", "")


@pytest.mark.parametrize("command", ["create", "append", "read", "tail", "head", "close", "delete", "fork", "list"])
def test_help_has_an_example(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.main([command, "--help"]) == 0
    out = capsys.readouterr().out
    assert f"usage: durable-streams {command}" in out
    assert "examples:\n  durable-streams " in out
    assert "exit codes: 0 success" in out


def test_help_lists_write_as_alias_of_append(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.main(["--help"]) == 0
    assert "append (write)" in capsys.readouterr().out
    assert main.main(["write", "--help"]) == 0
    assert "usage: durable-streams append" in capsys.readouterr().out


def test_reads_by_count_and_time(run: Run) -> None:
    path = uuid4().hex
    run("create", path, "--json")
    offsets = [run("append", path, str(number))[1].strip() for number in range(1, 5)]
    run("close", path)
    assert run("tail", path) == run("tail", path, "-n", "0") == (0, "", "")
    assert run("tail", path, "-n", "2") == run("read", path, "-n", "2", "--live") == (0, "3\n4\n", "")
    assert run("tail", path, "--since", "1h") == (0, "1\n2\n3\n4\n", "")
    assert run("read", path, "--since", "2999-01-01T00:00:00+02:00") == (0, "", "")
    assert run("read", path, "-n", "2") == (0, "3\n4\n", f"for earlier data, use -n 2 --before {offsets[1]}\n")
    assert run("read", path, "-n", "2", "--before", offsets[1]) == (0, "1\n2\n", "")
    assert run("read", path, "--limit", "1") == (0, "1\n", f"for later data, use --offset {offsets[0]}\n")
    assert "--before requires -n" in run("read", path, "--before", offsets[1])[2]
    assert "cannot be combined with --live" in run("read", path, "--limit", "1", "--live")[2]


def test_trim_prints_earliest_retained_offset(run: Run) -> None:
    path = uuid4().hex
    run("create", path, "--json")
    first, _ = (run("append", path, message)[1] for message in "12")
    assert run("trim", path, "--before", first.strip()) == (0, first, "")
    assert run("read", path)[1] == "2\n"


def test_stream_lease_is_created_shown_and_renewed(run: Run) -> None:
    path = uuid4().hex
    assert run("create", path, "--json", "--lease", "1m", "--final-message", "[1]")[0] == 0
    assert json.loads(run("head", path, "-o", "json")[1])["leaseSeconds"] == 60
    assert run("renew", path)[1] == f"renewed: {path} (60 s)\n"
    assert run("append", path, "--lines", "--close", stdin=b"1\n")[0] == 0
    assert run("read", path)[1] == "1\n"


@pytest.mark.parametrize("close", [[], ["--close"]])
def test_piped_append_leaves_its_lease_to_expire_only_if_it_fails(run: Run, close: list[str]) -> None:
    path = uuid4().hex
    options = ["--lines", "--json", "--create", *close, "--final-message", '"died"']
    assert run("append", f"{path}/ok", *options, "--lease", "1m", stdin=b"1\n2\n")[0] == 0
    assert run("read", f"{path}/ok")[1] == "1\n2\n"
    if close:
        assert run("append", path, *options, "--lease", "2s", stdin=b"1\nnot json\n")[0] != 0
        assert run("read", path, "--live")[1] == '1\n"died"\n'


def test_rejects_lease_options_that_have_no_effect(run: Run) -> None:
    assert "require --lines" in run("append", "s", "data", "--lease", "5s")[2]
    assert "requires --lease" in run("create", "s", "--final-message", "x")[2]


@pytest.mark.parametrize("mode", [["append"], ["append", "--lines"], ["import"]])
def test_accepts_json_input_with_byte_order_mark(run: Run, mode: list[str]) -> None:
    path = uuid4().hex
    assert run("create", path, "--json")[0] == 0
    assert run(*mode, path, stdin='"Zoë"\r\n'.encode("utf-8-sig"))[0] == 0
    code, _, error = run(*mode, path, stdin='"Zoë"\r\n'.encode("utf-16"))
    assert code == 2
    assert "standard input is not UTF-8 text; save it as UTF-8" in error
    assert run("read", path)[1] == '"Zoë"\n'


@pytest.mark.parametrize("mode", [["append"], ["append", "--lines"], ["import"]])
def test_text_stream_keeps_byte_order_mark(run: Run, mode: list[str]) -> None:
    path = uuid4().hex
    assert run("create", path, "--content-type", "text/plain")[0] == 0
    assert run(*mode, path, stdin="one\n".encode("utf-8-sig"))[0] == 0
    assert run("read", path)[1] == "\ufeffone\n"


def test_reads_metadata_file_with_byte_order_mark(run: Run, tmp_path: Path) -> None:
    path = uuid4().hex
    file = tmp_path / "metadata.json"
    file.write_text('{"a":1}', encoding="utf-8-sig")
    assert run("create", path, "--metadata", f"@{file}")[0] == 0
    assert run("metadata", path)[1] == '{"a":1}\n'


def test_prints_metadata_with_exact_numbers(run: Run) -> None:
    path = uuid4().hex
    metadata = r'{"price": 0.12345678901234567890123, "tiny": [1e-999, 19.90], "text": "a,b:\ud800"}'
    assert run("create", path, "--metadata", metadata)[0] == 0
    for command in ("metadata -o json", "head", "head -o json", "list -l", "list -o json"):
        assert metadata in run(*command.split(), path)[1]
