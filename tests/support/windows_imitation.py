"""Run ``durable-streams`` as if on Windows: without ``fork``, SIGHUP, the server's packages and UTF-8 output.

The standard library and gRPC are imported first, because they must see the real platform.
"""

import asyncio
import importlib
import io
import os
import shutil
import signal
import sys
from types import SimpleNamespace

PLATFORM_DEPENDENT_MODULES = (
    "concurrent.futures.thread grpc importlib.metadata multiprocessing ssl tarfile tempfile uuid"
)
MISSING_MODULES = "fcntl pwd resource rocksdict uvloop"
MISSING_NAMES = {os: "fork register_at_fork getpriority setpriority", signal: "SIGHUP"}


def imitate_windows() -> None:
    """Remove what Windows lacks from this process."""
    for name in PLATFORM_DEPENDENT_MODULES.split():
        importlib.import_module(name)
    asyncio.new_event_loop().close()  # This selects the kind of event loop.
    del asyncio.SelectorEventLoop.add_signal_handler  # The inherited method raises NotImplementedError.
    vars(shutil)["sys"] = SimpleNamespace(**vars(sys))  # which() must still find the programs of this machine.
    sys.platform = "win32"
    sys.modules.update(dict.fromkeys(MISSING_MODULES.split()))  # type: ignore[arg-type]
    for module, names in MISSING_NAMES.items():
        for name in names.split():
            delattr(module, name)
    for stream in (sys.stdout, sys.stderr):
        assert isinstance(stream, io.TextIOWrapper)
        stream.reconfigure(encoding="cp1252", errors=stream.errors)


if __name__ == "__main__":
    imitate_windows()
    sys.exit(importlib.import_module("durable_streams_client.cli.main").main())
