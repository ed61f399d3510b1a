"""The error message for features that do not work on Windows."""


def describe_linux_requirement(feature: str) -> str:
    """Return the message that tells a Windows user where to run a feature, such as a command."""
    return f"{feature} needs Linux, and does not run on Windows. Next step: run it in WSL or in a container"
