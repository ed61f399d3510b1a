"""Decoding of the text files that users write: UTF-8, with or without the byte order mark that Windows tools add."""

import os
from pathlib import Path


class NotUtf8Error(ValueError):
    """A text file in an encoding other than UTF-8. The message names the file and the fix."""


def decode_text(content: bytes, name: str | os.PathLike[str]) -> str:
    """Decode the content of the file ``name``, and drop a leading byte order mark. Line endings are kept.

    Raises:
        NotUtf8Error: The content is not UTF-8. The message quotes none of it, because it may be a secret.
    """
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise NotUtf8Error(f"{name} is not UTF-8 text; save it as UTF-8") from None


def read_text(path: str | os.PathLike[str]) -> str:
    """Read a file, and decode it with ``decode_text``.

    Raises:
        OSError: The file cannot be read.
        NotUtf8Error: The file is not UTF-8.
    """
    return decode_text(Path(path).read_bytes(), path)
