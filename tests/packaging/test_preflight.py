"""Tests for what ``make`` does if it finds no supported Python or Node.js."""

import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.real_disk  # A tmpfs may be mounted with noexec.

SCRIPT = Path(__file__).parents[1] / "preflight.sh"


def write_program(path: Path, command: str) -> None:
    path.write_text(f"#!/bin/sh\n{command}\n")
    path.chmod(0o755)


def write_uv(programs: Path, *, can_download: bool = True) -> Path:
    """Write a stub of uv that logs its installations in ``installed``. Return the path of its interpreter."""
    python = programs / "managed-python"
    write_program(python, "true")
    log = programs / "installed"
    install = f'echo "$*" >>{log}; echo progress' if can_download else "echo offline >&2; exit 2"
    write_program(programs / "uv", f"case $2 in install) {install} ;; find) [ -e {log} ] && echo {python} ;; esac")
    return python


def run_script(programs: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run the script as if on a Debian machine that has only the programs in this directory."""
    write_program(programs / "apt-get", "true")
    write_program(programs / "id", "echo 0")
    script = SCRIPT.read_text().replace("/usr/bin/", f"{programs}/")
    return subprocess.run(
        ["/bin/sh", "-c", script, "sh", *arguments],
        env={"PATH": str(programs), **variables},
        capture_output=True,
        text=True,
        check=False,
    )


def read_advice(programs: Path, *arguments: str, **variables: str) -> str:
    result = run_script(programs, *arguments, **variables)
    assert result.returncode == 1
    return result.stderr


def test_advises_another_interpreter_if_system_python_is_unsupported(tmp_path: Path) -> None:
    write_program(tmp_path / "python3", '[ "$1" = --version ] && echo Python 3.10.12')
    advice = read_advice(tmp_path)
    assert "CPython 3.14" in advice
    assert "PYTHON=" in advice
    assert "apt-get" not in advice


@pytest.mark.parametrize("system_python", ["false", "case $2 in *ensurepip*) exit 1 ;; esac"], ids=["3.15", "no venv"])
def test_uv_installs_python_once_if_no_interpreter_fits(tmp_path: Path, system_python: str) -> None:
    write_program(tmp_path / "python3", system_python)
    python = write_uv(tmp_path)
    for _ in range(2):
        result = run_script(tmp_path)
        assert (result.returncode, result.stdout) == (0, f"{python}\n")
    assert (tmp_path / "installed").read_text() == "python install --no-bin cpython@3.14\n"


def test_uv_replaces_neither_a_fitting_nor_a_chosen_interpreter(tmp_path: Path) -> None:
    write_program(tmp_path / "python3", "true")
    write_program(tmp_path / "python3.15", "false")
    write_uv(tmp_path)
    assert run_script(tmp_path).stdout == f"{tmp_path}/python3\n"
    assert "PYTHON=python3.15 is not CPython 3.14" in read_advice(tmp_path, PYTHON="python3.15")
    assert not (tmp_path / "installed").exists()


def test_advises_another_interpreter_if_uv_fails(tmp_path: Path) -> None:
    write_uv(tmp_path, can_download=False)
    advice = read_advice(tmp_path)
    assert "offline" in advice
    assert "PYTHON=" in advice


def test_rejects_old_node(tmp_path: Path) -> None:
    write_program(tmp_path / "node", "echo v24.1.0")
    write_program(tmp_path / "npm", "true")
    write_program(tmp_path / "sed", 'exec /bin/sed "$@"')
    assert "Node.js 26 or later" in read_advice(tmp_path, "--node")
