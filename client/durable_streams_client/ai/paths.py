"""The mapping of chat IDs, which browsers choose, to stream paths."""

import re

ESCAPE_PREFIX = "hex~"
_INVALID_CHARACTER = re.compile("[\x00-\x1f\x7f\ud800-\udfff]")


def chat_path(prefix: str, chat_id: str, *, allow_slash: bool) -> str:
    """Return ``PREFIX/CHAT_ID``. The path is not percent-encoded: the transport does that.

    An ID that is not valid in a path is replaced by ``hex~`` and its UTF-8 bytes in hexadecimal. So is an ID that
    starts with ``hex~``, so that two chats never share a path.

    Raises:
        ValueError: The chat ID is empty.
    """
    if not chat_id:
        raise ValueError("the chat ID must not be empty")
    if (
        chat_id.startswith(ESCAPE_PREFIX)
        or _INVALID_CHARACTER.search(chat_id)
        or not {"", ".", ".."}.isdisjoint(chat_id.split("/"))
        or ("/" in chat_id and not allow_slash)
    ):
        chat_id = ESCAPE_PREFIX + chat_id.encode(errors="surrogatepass").hex()
    return f"{prefix}/{chat_id}"
