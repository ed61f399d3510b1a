"""The sending of a large HTTP response to a browser that may read slowly."""

from starlette.types import Message, Send

PART_BYTES = 128 * 1024
"""The size of a part, which bounds what the server buffers for a browser that does not read."""


async def send_in_parts(send: Send, message: Message) -> None:
    """Send an ASGI message, but split a large body."""
    body = message.get("body", b"")
    if len(body) <= PART_BYTES:
        await send(message)
        return
    for start in range(0, len(body), PART_BYTES):
        end = start + PART_BYTES
        more_body = end < len(body) or message.get("more_body", False)
        await send({**message, "body": body[start:end], "more_body": more_body})
