"""Incremental splitting of bytes into lines."""


class LineSplitter:
    """A splitter that scans each byte once, however many blocks a line spans. Only LF ends a line."""

    def __init__(self) -> None:
        self._unfinished = bytearray()

    @property
    def unfinished_bytes(self) -> int:
        """The size of the line that has not ended yet."""
        return len(self._unfinished)

    def feed(self, block: bytes) -> list[bytes]:
        """Consume ``block``, and return the lines that it completes, without their terminators."""
        *lines, rest = block.split(b"\n")
        if lines:
            self._unfinished += lines[0]
            lines[0] = self.finish()
        self._unfinished += rest
        return lines

    def finish(self) -> bytes:
        """Remove and return the unfinished line, which may be empty."""
        line = bytes(self._unfinished)
        self._unfinished.clear()
        return line


class LineEndNormalizer:
    """A converter of CR and CRLF to LF. All three end a line of server-sent events."""

    def __init__(self) -> None:
        self._ends_with_cr = False

    def feed(self, block: bytes) -> bytes:
        """Return the converted ``block``. A final CR ends its line at once, and an LF that follows it is dropped."""
        if not block:
            return block
        if self._ends_with_cr:
            block = block.removeprefix(b"\n")
        self._ends_with_cr = block.endswith(b"\r")
        if b"\r" not in block:  # This search is much faster than the one for CRLF.
            return block
        return block.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
