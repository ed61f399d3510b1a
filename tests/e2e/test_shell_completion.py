"""Tests of shell completion in real zsh and fish. Bash is covered in ``tests/client``."""

import shutil
import subprocess
from pathlib import Path

import pytest

from durable_streams_client.cli import main
from durable_streams_client.cli.completion import generate_script

pytestmark = pytest.mark.nightly(part="docs")


def write_script(directory: Path, shell: str) -> str:
    """Write the completion script and return its path.

    Fail if the shell is missing, because a skip would hide that the test never runs.
    """
    assert shutil.which(shell), f"needs {shell}: apt-get install -y {shell}"
    file = directory / f"completion.{shell}"
    file.write_text(generate_script(main.build_parser(), shell), encoding="utf-8")
    return str(file)


def test_zsh_registers_both_program_names(tmp_path: Path) -> None:
    file = Path(write_script(tmp_path, "zsh"))
    subprocess.run(["zsh", "-f", "-n", file], check=True)
    file.rename(tmp_path / "_durable-streams")
    commands = f"fpath=({tmp_path} $fpath); autoload compinit; compinit -u -D; print -l ${{(k)_comps[(I)durable-*]}}"
    result = subprocess.run(["zsh", "-f", "-c", commands], capture_output=True, text=True, check=True)
    assert sorted(result.stdout.split()) == ["durable-streams", "durable-streams-cluster"]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("durable-streams ", sorted(main.build_parser().commands)),
        ("durable-streams-cluster admin st", ["status"]),
        ("durable-streams append x --output ", ["json", "table"]),
        ("durable-streams append append --b", ["--batch-json"]),
        ("durable-streams append x --target ", []),
        ("durable-streams gateway --wor", ["--workers"]),
    ],
)
def test_fish_completions(tmp_path: Path, line: str, expected: list[str]) -> None:
    command = ["fish", "--no-config", "-c", f"source {write_script(tmp_path, 'fish')}; complete -C '{line}'"]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    assert result.stderr == ""
    assert sorted(row.partition("\t")[0] for row in result.stdout.splitlines()) == expected
