"""The descriptors that ``run`` passes on to its command. POSIX only."""

import contextlib
import os
import subprocess

STDIN = 0
STDERR = 2


def choose_input() -> int:
    """Return the command's standard input, for ``subprocess.Popen``.

    The command does not get a terminal, because job control would not apply to its reads from another session.
    """
    import fcntl

    is_unreadable = fcntl.fcntl(STDIN, fcntl.F_GETFL) & os.O_ACCMODE == os.O_WRONLY  # `nohup` replaces a terminal so.
    return subprocess.DEVNULL if os.isatty(STDIN) or is_unreadable else STDIN


def list_inherited_descriptors() -> list[int]:
    """Return the other descriptors that this process has inherited, such as those of ``<(...)`` and ``3<file``."""
    try:
        names = os.listdir("/dev/fd")
    except OSError:  # On Linux, /proc is not mounted.
        return []
    descriptors = []
    for descriptor in map(int, names):
        with contextlib.suppress(OSError):  # The descriptor of the listing is closed by now.
            if descriptor > STDERR and os.get_inheritable(descriptor):
                descriptors.append(descriptor)
    return descriptors
