"""Ctrl-C and Ctrl-Z for a process that runs a command."""

import os
import signal
import subprocess
from pathlib import Path

from tests.support.server_process import wait_until


def interrupt_until_exit(process: subprocess.Popen[bytes]) -> None:
    """Send SIGINT repeatedly, because signals in quick succession count as one."""

    def interrupt() -> bool:
        process.send_signal(signal.SIGINT)
        return process.poll() is not None

    wait_until(interrupt, "the process survives repeated SIGINT")


def is_suspended(pid: int) -> bool:
    return "(stopped)" in Path(f"/proc/{pid}/status").read_text()


def check_suspension(process: subprocess.Popen[bytes], command: int) -> None:
    """Check twice that the command is suspended and continued together with the process, which must lead a group."""
    for _ in range(2):
        os.killpg(process.pid, signal.SIGTSTP)
        wait_until(lambda: is_suspended(process.pid) and is_suspended(command), "the command was not suspended")
        os.killpg(process.pid, signal.SIGCONT)
        wait_until(lambda: not is_suspended(command), "the command was not continued")
