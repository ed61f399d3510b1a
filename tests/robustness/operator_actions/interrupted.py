"""An entry point that sends a signal to a command just before one of its file operations or messages.

Usage: ``python -m tests.robustness.operator_actions.interrupted SIGNAL POINT FOLDER admin ...``

POINT counts the operations on the files in FOLDER, the connections of boto3 and the writes to standard error, starting
at 0.
"""

import itertools
import os
import sys
from unittest import mock

from durable_streams_client.cli.main import main

NOTICE = "the test interrupts this command"
_FILE_EVENTS = frozenset(("open", "os.mkdir", "os.remove", "os.rename", "os.rmdir"))


def run(signal_number: int, point: int, folder: str, arguments: list[str]) -> int:
    """Run a command, and return its exit code if it survives."""
    points = itertools.count()
    write_to_stderr = sys.stderr.write

    def pass_point() -> None:
        if next(points) == point:
            os.write(2, f"{NOTICE}\n".encode())
            os.kill(os.getpid(), signal_number)

    def audit(event: str, details: tuple[object, ...]) -> None:
        # ``shutil.rmtree`` removes files by relative names.
        if event in ("os.remove", "socket.connect") or (event in _FILE_EVENTS and str(details[0]).startswith(folder)):
            pass_point()

    def write(text: str) -> int:
        pass_point()
        return write_to_stderr(text)

    sys.addaudithook(audit)
    with mock.patch.object(sys.stderr, "write", write), mock.patch("os.setpriority"):
        code = main(arguments)
    os.write(2, f"the command has passed {next(points)} points\n".encode())
    return code


if __name__ == "__main__":
    sys.exit(run(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], sys.argv[4:]))
