"""The response of the command line to Ctrl-C, Ctrl-Z and the termination signals."""

import asyncio
import contextlib
import math
import signal
import sys
from collections.abc import Callable, Iterator

from durable_streams_client.cli.echo import print_notice
from durable_streams_client.processes.guard import can_list_processes
from durable_streams_common.signals import termination_signals

REPEAT_INTERVAL_S = 0.2
"""The time within which two SIGINTs count as one. A wrapper such as GNU ``timeout`` delivers each signal twice."""


def die_of_sigint() -> None:
    """End this process with SIGINT. Bash continues a script after Ctrl-C if the program exits, even with status 130.

    Returns on Windows, and in a process that survives the signal, as PID 1 does.
    """
    if sys.platform == "win32":
        return
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # A further Ctrl-C ends a flush that blocks.
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    signal.raise_signal(signal.SIGINT)


class SignalRelay:
    """The receiver of signals on behalf of a command, which has its own session and so gets none from the terminal.

    Attributes:
        stop_signal: The first signal that has asked this process to stop, if any.
        is_interrupted: Whether SIGINT has arrived. The caller must then raise ``KeyboardInterrupt`` after its cleanup.
    """

    def __init__(self) -> None:
        self.stop_signal: int | None = None
        self.is_interrupted = False
        self._interrupted_at_s = -math.inf

    @contextlib.contextmanager
    def catch(self, stop: Callable[[int], None], send_signal: Callable[[int], None]) -> Iterator[None]:
        """Handle signals on the running event loop during the block.

        After a stop, only Ctrl-C and Ctrl-Z get their effect back. A repeated SIGHUP must not prevent the cleanup.

        Args:
            stop: Called once, with the first of SIGINT, SIGTERM and SIGHUP.
            send_signal: Signals the command's processes: SIGKILL at a later Ctrl-C, and SIGSTOP and SIGCONT at Ctrl-Z.
        """
        loop = asyncio.get_running_loop()
        with contextlib.ExitStack() as cleanup:
            for number in (signal.SIGINT, *termination_signals()):
                if signal.getsignal(number) is not signal.SIG_IGN:  # A script's background command ignores Ctrl-C.
                    loop.add_signal_handler(number, self._receive, int(number), stop, send_signal)
                    cleanup.callback(self._restore, number)
            if signal.getsignal(signal.SIGTSTP) is not signal.SIG_IGN:
                loop.add_signal_handler(signal.SIGTSTP, _suspend, send_signal)
                cleanup.callback(loop.remove_signal_handler, signal.SIGTSTP)
            yield

    def _receive(self, number: int, stop: Callable[[int], None], send_signal: Callable[[int], None]) -> None:
        loop = asyncio.get_running_loop()
        if number == signal.SIGINT:
            if loop.time() < self._interrupted_at_s + REPEAT_INTERVAL_S:
                return
            self.is_interrupted = True
            self._interrupted_at_s = loop.time()
        if self.stop_signal is None:
            self.stop_signal = number
            stop(number)
        elif number == signal.SIGINT:
            send_signal(signal.SIGKILL)
            loop.remove_signal_handler(number)  # The next Ctrl-C also ends the wait for the cluster.

    def _restore(self, number: int) -> None:
        if number == signal.SIGINT or self.stop_signal is None:
            asyncio.get_running_loop().remove_signal_handler(number)


def _suspend(send_signal: Callable[[int], None]) -> None:
    """Suspend the command together with this process, which cannot renew the lease meanwhile."""
    if not can_list_processes():  # The command shares its group with the guard, which must keep running.
        print_notice("durable-streams: warning: Ctrl-Z is ignored, because this system cannot suspend the command")
        return
    send_signal(signal.SIGSTOP)
    handler = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
    try:
        signal.raise_signal(signal.SIGTSTP)  # Returns when this process continues.
    finally:
        signal.signal(signal.SIGTSTP, handler)
        signal.siginterrupt(signal.SIGTSTP, False)  # `signal.signal` resets this setting of the event loop.
        send_signal(signal.SIGCONT)
