"""Tests for the advice that ``make`` prints if it finds no supported Python or Node.js."""

import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.real_disk  # A tmpfs may be mounted with noexec.

SCRIPT = Path(__file__).parents[1] / "preflight.sh"


def write_program(path: Path, command: str) -> None:
    path.write_text(f"#!/bin/sh\n{command}\n")
    path.chmod(0o755)


def read_advice(programs: Path, *arguments: str) -> str:
    """Run the script as if on a Debian machine that has only the programs in this directory."""
    write_program(programs / "apt-get", "true")
    write_program(programs / "id", "echo 0")
    script = SCRIPT.read_text().replace("/usr/bin/", f"{programs}/")
    result = subprocess.run(
        ["/bin/sh", "-c", script, "sh", *arguments],
        env={"PATH": str(programs)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 1
    return result.stderr


def test_advises_another_interpreter_if_system_python_is_unsupported(tmp_path: Path) -> None:
    write_program(tmp_path / "python3", '[ "$1" = --version ] && echo Python 3.10.12')
    advice = read_advice(tmp_path)
    assert "CPython 3.14" in advice
    assert "PYTHON=" in advice
    assert "apt-get" not in advice


def test_rejects_old_node(tmp_path: Path) -> None:
    write_program(tmp_path / "node", "echo v24.1.0")
    write_program(tmp_path / "npm", "true")
    write_program(tmp_path / "sed", 'exec /bin/sed "$@"')
    assert "Node.js 26 or later" in read_advice(tmp_path, "--node")
