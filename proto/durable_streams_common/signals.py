"""The signals that stop a long-running command gracefully."""

import signal


def termination_signals() -> tuple[signal.Signals, ...]:
    """Return SIGTERM, and also SIGHUP unless the process ignores it, as it does under ``nohup``.

    SIGHUP must never cut a shutdown short. A closing terminal can send it twice, and systemd can send it together
    with SIGTERM.
    """
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        return (signal.SIGTERM,)
    return (signal.SIGTERM, signal.SIGHUP)
