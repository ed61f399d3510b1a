"""The error messages for features that do not work on Windows, or on this version of Python."""

import sys


def describe_linux_requirement(feature: str) -> str:
    """Return the message that tells a Windows user where to run a feature, such as a command."""
    return f"{feature} needs Linux, and does not run on Windows. Next step: run it in WSL or in a container"


def is_python_too_new() -> bool:
    """Return whether the extra ``cluster`` cannot be installed, because rocksdict has no build for this Python."""
    return sys.version_info >= (3, 15)


def describe_python_requirement(feature: str) -> str:
    """Return the message that tells a user of a later Python how to get a feature of the extra ``cluster``."""
    # After `uv tool install`, the active environment would still hide the command, and could not import the server.
    return (
        f"{feature} needs the extra 'cluster', which needs Python 3.14: rocksdict has no build for later versions. "
        "Next step: get uv (pip install uv), and run this in a clone of the repository: "
        "uv venv --python 3.14 --seed .venv-3.14 && . .venv-3.14/bin/activate && pip install '.[cluster]'"
    )
