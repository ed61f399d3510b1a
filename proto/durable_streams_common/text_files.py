"""Decoding of the text files that users write: UTF-8, with or without the byte order mark that Windows tools add."""

import codecs
import errno
import io
import re
import unicodedata
from pathlib import Path


class NotUtf8Error(ValueError):
    """A text file in an encoding other than UTF-8. The message names the file and the fix."""


def decode_text(content: bytes, name: str | Path) -> str:
    """Decode the content of the file ``name``, and drop a leading byte order mark. Line endings are kept.

    Raises:
        NotUtf8Error: The content is not UTF-8. The message quotes none of it, because it may be a secret.
    """
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise NotUtf8Error(f"{name} is not UTF-8 text; save it as UTF-8") from None


def read_text(path: str | Path) -> str:
    """Read a file, decode it with ``decode_text``, and translate its line endings as ``open`` does.

    Raises:
        OSError: The file cannot be read.
        NotUtf8Error: The file is not UTF-8.
    """
    text = decode_text(Path(path).read_bytes(), path)
    return io.StringIO(text, newline=None).read()


def read_pem(path: str | Path) -> bytes:
    """Read a PEM file, and remove its byte order marks, which OpenSSL accepts but gRPC does not.

    A bundle can have a mark before each block. Comments between the blocks may have any encoding (RFC 7468).

    Raises:
        OSError: The file cannot be read, or is binary or UTF-16.
    """
    content = Path(path).read_bytes()
    if b"-----BEGIN" not in content:
        try:
            decode_text(content, path)
        except NotUtf8Error:
            raise OSError(errno.EILSEQ, "not PEM text; save it as UTF-8 in PEM format", str(path)) from None
    return content.replace(codecs.BOM_UTF8, b"")


def describe_toml_error(error: Exception, text: str) -> str:
    """Return the parser's message, and name the character at its position if it is typical of pasted text.

    A no-break space or a curly quote looks correct in an editor. The line is not quoted, because it may hold a secret.
    """
    position = re.search(r"\(at line (\d+), column (\d+)\)$", str(error))
    if position is None:
        return str(error)
    line = text.split("\n")[int(position[1]) - 1]
    rest = line[int(position[2]) - 1 :]
    if rest.startswith("```"):
        return f"{error}: found a Markdown code fence; remove it"
    if not rest[:1].isascii():
        name = unicodedata.name(rest[0], "a control character")
        return f"{error}: found {name} (U+{ord(rest[0]):04X}); use ASCII spaces and quotes"
    return str(error)
