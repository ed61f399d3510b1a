"""Tests of the script runner: parsing, errors and rewriting."""

from pathlib import Path

import pytest

from tests.support.datadriven import Command, Handler, ScriptError, run_script, scripts

SCRIPT = """\
# Kept as it is.

echo one
----
one

echo two key=value
some input

# not a comment
----
----
two value
some input

# not a comment
----
----
"""


def echo(command: Command) -> str:
    return " ".join([*command.words(), *([command.text("key")] if command.has("key") else [])]) + "\n" + command.input


def constant(output: str) -> Handler:
    def handler(command: Command) -> str:
        command.words()
        return output

    return handler


@pytest.fixture
def script(tmp_path: Path) -> Path:
    return tmp_path / "a.txt"


def test_parses_name_words_and_arguments() -> None:
    command = Command('append s close offset=-1 path=/v1/a?b=c note="a \\"b\\" \\u00e9" seqs=(0, 1,2) none=() empty=')
    assert command.name == "append"
    assert command.flag("close")
    assert not command.flag("closed")
    assert command.word() == "s"
    assert command.word("default") == "default"
    assert command.number("offset") == -1
    assert command.number("limit", 7) == 7
    assert command.text("path") == "/v1/a?b=c"
    assert command.text("note") == 'a "b" é'
    assert command.many("seqs") == ("0", "1", "2")
    assert command.many("none") == ()
    assert command.many("absent", ["x"]) == ("x",)
    assert command.text("empty") == ""
    command.check_used()


def test_parses_quoted_and_url_like_words() -> None:
    assert Command('get /v1/s?offset=-1 "two words" W/"x"').words() == ("/v1/s?offset=-1", "two words", 'W/"x"')


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("a=1 b", "must start with a command name"),
        ("do a=1 a=2", "duplicate argument: a"),
        ('do a="open', "cannot parse"),
        ("do a=(1", "cannot parse"),
        (r'do a="\q"', "not a valid JSON string"),
    ],
)
def test_rejects_malformed_line(line: str, message: str) -> None:
    with pytest.raises(ScriptError, match=message) as caught:
        Command(line, "a.txt:7")
    assert str(caught.value).startswith("a.txt:7: " + line)


def test_rejects_missing_or_mistyped_argument() -> None:
    command = Command("do a=x b=(1,2)")
    for accessor in (command.word, lambda: command.text("b"), lambda: command.number("a"), lambda: command.text("c")):
        with pytest.raises(ScriptError):
            accessor()


def test_passing_script_is_not_modified(script: Path) -> None:
    script.write_text(SCRIPT)
    run_script(script, echo)
    run_script(script, echo, rewrite=True)
    assert script.read_text() == SCRIPT


def test_mismatch_reports_line_and_diff(script: Path) -> None:
    script.write_text(SCRIPT)
    with pytest.raises(ScriptError) as caught:
        run_script(script, constant("one\nand more"))
    assert str(caught.value).splitlines() == [
        "a.txt:3: echo one",
        "--- expected",
        "+++ actual",
        "@@ -1 +1,2 @@",
        " one",
        "+and more",
        "(run pytest --rewrite to accept the actual output)",
    ]
    assert script.read_text() == SCRIPT


@pytest.mark.parametrize(
    "output", ["", "x", "x\ny", "a\n\nb", "\nleading", "----\nx", "tail  \r\n  x", "# not a comment", "\u2028\x0c"]
)
def test_rewritten_script_passes(script: Path, output: str) -> None:
    script.write_text("# first\ndo\n----\nold\n\ndo\ninput\n----\n----\nold\n\n----\n----\n# last\n")
    run_script(script, constant(output), rewrite=True)
    accepted = script.read_bytes()
    run_script(script, constant(output))
    run_script(script, constant(output), rewrite=True)
    assert script.read_bytes() == accepted
    assert accepted.startswith(b"# first\ndo\n----\n")
    assert accepted.endswith(b"\n# last\n")
    assert b"old" not in accepted


def test_rejects_unused_argument(script: Path) -> None:
    script.write_text("do tpyo=1\n----\n")
    with pytest.raises(ScriptError, match="unused arguments: tpyo="):
        run_script(script, constant(""))


def test_handler_error_includes_script_location(script: Path) -> None:
    def handler(command: Command) -> str:
        raise ZeroDivisionError

    script.write_text("\ndo\n----\n")
    with pytest.raises(ZeroDivisionError) as caught:
        run_script(script, handler)
    assert caught.value.__notes__ == ["a.txt:2: do"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "has no commands"),
        ("# only a comment\n", "has no commands"),
        ("do\noutput\n", "no ---- follows"),
        ("do\n----\n----\nx\n\n----\n", "is not closed"),
    ],
)
def test_rejects_malformed_script(script: Path, text: str, message: str) -> None:
    script.write_text(text)
    with pytest.raises(ScriptError, match=message):
        run_script(script, constant(""))


def test_rejects_output_that_would_close_its_fence(script: Path) -> None:
    script.write_text("do\n----\n")
    for output in ("a\n\n----\n----\nb", "a\n\n----"):
        with pytest.raises(ScriptError, match="its own fence"):
            run_script(script, constant(output), rewrite=True)


def test_rejects_directory_without_scripts(tmp_path: Path) -> None:
    (tmp_path / "testdata").mkdir()
    with pytest.raises(ScriptError, match=r"no \*\.txt"):
        scripts(str(tmp_path / "test_x.py"))
    (tmp_path / "testdata" / "b.txt").touch()
    (tmp_path / "testdata" / "a.txt").touch()
    assert [path.stem for path in scripts(str(tmp_path / "test_x.py"))] == ["a", "b"]
