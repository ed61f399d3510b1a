"""The bash completion script, run in bash, and the ``completion`` command. For zsh and fish, see ``tests/e2e``."""

import subprocess
import sys
from pathlib import Path

import pytest

from durable_streams_client.cli import main
from durable_streams_client.cli.completion import INSTALL, generate_script

COMPLETE = """
source "$1"
mapfile -t COMP_WORDS
COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
_shtab_durable_streams
for word in "${COMPREPLY[@]}"; do printf '%s\\n' "$word"; done
"""


def write_script(directory: Path) -> Path:
    """Write the bash script into ``directory``, and add one subdirectory."""
    (directory / "data").mkdir()
    file = directory / "script"
    file.write_text(generate_script(main.build_parser(), "bash"), encoding="utf-8")
    return file


@pytest.fixture(scope="module")
def script(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_script(tmp_path_factory.mktemp("completion"))


def complete(script: Path, *words: str) -> list[str]:
    """Return bash's completions of the last word, which may be empty."""
    command = ["bash", "--norc", "-c", COMPLETE, "bash", str(script)]
    typed = "".join(f"{word}\n" for word in ("durable-streams", *words))
    result = subprocess.run(command, input=typed, cwd=script.parent, capture_output=True, text=True, check=True)
    assert result.stderr == ""
    return result.stdout.splitlines()


CREDENTIAL_FLAGS = ["--token", "--ca", "--cert", "--key"]


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("app", ["append"]),
        ("se", ["serve", "secure"]),
        ("c", ["config", "cluster", "create", "close", "completion"]),
        ("--v", ["--version"]),
        ("nonsense --", ["--help", "--version"]),
        ("cluster ", ["up"]),
        ("cluster up --no", ["--nodes"]),
        ("config ", ["check", "check-gateway"]),
        ("config check --in", ["--in-memory", "--initial-cluster"]),
        ("admin s", ["status"]),
        (
            "admin ",
            [
                *("status", "members", "add", "promote", "remove", "transfer", "owners", "purge", "read-only"),
                "doctor",
                *("recover", "backup", "repair-bucket", "restore", "verify"),
            ],
        ),
        ("admin add --l", ["--learner"]),
        ("admin recover --uns", ["--unsafe"]),
        ("admin recover ", ["data"]),
        ("serve --ht", ["--http"]),
        ("serve --sse", ["--sse-lifetime"]),
        ("serve --config ", ["data", "script"]),
        ("serve --data-dir ", ["data"]),
        ("serve --http ", []),
        ("append x --b", ["--batch-json"]),
        ("write x --b", ["--batch-json"]),
        ("append ", []),
        ("append append --li", ["--lines"]),
        ("append x -o ", ["table", "json"]),
        ("append x --output j", ["json"]),
        ("append x --target ", []),
        ("import x ", ["data", "script"]),
        ("import x --cl", ["--close"]),
        ("export x --format ", ["raw", "jsonl", "delimited"]),
        ("export x -f ", ["data", "script"]),
        ("bench --ph", ["--phase"]),
        ("bench --phase read --phase d", ["deliver"]),
        ("completion ", ["bash", "zsh", "fish"]),
        ("completion --", ["--help"]),
        ("admin status -", ["-h", "--help", "--target", "--shard", "-o", "--output", "--timeout", *CREDENTIAL_FLAGS]),
    ],
)
def test_bash_completions(script: Path, line: str, words: list[str]) -> None:
    assert sorted(complete(script, *line.split(" "))) == sorted(words)


def test_command_without_its_extra_is_completed_by_name(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delattr("durable_streams_cluster.cli.recover", raising=False)
    monkeypatch.setitem(sys.modules, "durable_streams_cluster.cli.recover", None)
    script = write_script(tmp_path)
    assert complete(script, "admin", "rec") == ["recover"]
    assert complete(script, "admin", "recover", "--") == ["--help"]
    assert complete(script, "admin", "add", "--l") == ["--learner"]


def test_bash_registers_both_program_names(script: Path) -> None:
    output = subprocess.run(
        ["bash", "--norc", "-c", 'source "$1"; complete -p', "bash", str(script)],
        capture_output=True,
        text=True,
        check=True,
    )
    assert sorted(output.stdout.splitlines()) == [
        "complete -o bashdefault -F _shtab_durable_streams durable-streams",
        "complete -o bashdefault -F _shtab_durable_streams durable-streams-cluster",
    ]


@pytest.mark.parametrize("shell", INSTALL)
def test_prints_script_and_installation_help(shell: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.main(["completion", shell]) == 0
    assert capsys.readouterr() == (generate_script(main.build_parser(), shell), "")
    assert main.main(["completion", "--help"]) == 0
    output = capsys.readouterr().out
    for line in INSTALL[shell].splitlines():
        assert f"  {line}\n" in output


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["completion"], "required: SHELL"),
        (["completion", "tcsh"], "invalid choice: 'tcsh'"),
        (["completions"], "did you mean 'completion'?"),
    ],
)
def test_bad_usage(argv: list[str], expected: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.main(argv) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert expected in err
