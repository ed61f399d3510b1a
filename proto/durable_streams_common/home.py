"""Expansion of ``~`` in the file system paths that users supply."""

import os
import shlex
from pathlib import Path


def expand_home(path: str | os.PathLike[str], relative_to: Path = Path()) -> str:
    """Replace a leading ``~`` or ``~USER`` with the home directory, as a shell does.

    ``./~/data`` names a directory that is called ``~``. It is made absolute, because ``pathlib`` drops the ``./`` and a
    second expansion would then change its meaning. Other paths are returned unchanged.

    Args:
        path: The user's path.
        relative_to: The directory against which the caller resolves a relative path.

    Raises:
        ValueError: The locale cannot encode the path, the home directory is unknown, or the unexpanded path holds data
            that expansion would abandon.
    """
    text = os.fspath(path)
    _check_encodable(text)
    if not str(Path(text)).startswith("~"):
        return text
    literal = relative_to / text
    expanded = os.path.expanduser(text)  # Path.expanduser also expands ./~
    if expanded == text:
        if text.partition("/")[0] == "~":
            raise ValueError(f"cannot expand {text!r}: the home directory is unknown; set HOME or use an absolute path")
        return str(literal.absolute())
    if _holds_data(literal):
        _check_same_file(text, literal.absolute(), Path(expanded))
    return expanded


def _check_encodable(text: str) -> None:
    try:
        os.fsencode(text)
    except UnicodeEncodeError as error:
        raise ValueError(
            f"cannot encode the path {text!r} in the locale's encoding, {error.encoding}; set PYTHONUTF8=1"
        ) from None


def _holds_data(path: Path) -> bool:
    """Return whether the path exists and is not known to be an empty directory."""
    try:
        return any(path.iterdir())
    except OSError:
        return os.path.exists(path)  # Path.exists raises if the working directory is inaccessible.


def _check_same_file(text: str, literal: Path, expanded: Path) -> None:
    """Raise ValueError with the way to move ``literal``, unless a link makes it the same file as ``expanded``."""
    if os.path.realpath(literal) == os.path.realpath(expanded):
        return
    source = shlex.quote(str(literal))
    target = shlex.quote(str(expanded))
    if os.path.lexists(expanded):
        advice = f"{target} exists too, so decide which one to keep; move {source} into its place, or out of the way"
    else:
        parent = shlex.quote(str(expanded.parent))
        advice = f"move it while nothing uses it: mkdir -p {parent} && mv {source} {target}"
    raise ValueError(
        f"{text!r} means {expanded}, but a directory named {Path(text).parts[0]!r} holds data at {literal}. "
        f"To use that data where it is, give its absolute path. Otherwise, {advice}"
    )
