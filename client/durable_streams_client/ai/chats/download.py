"""The sending of a large response to a browser that may read slowly."""

from starlette.types import Message, Send

PART_BYTES = 128 * 1024


async def send_in_parts(send: Send, message: Message) -> None:
    """Send an ASGI message, but split a large body. The server buffers a whole part if the browser does not read."""
    body = message.get("body", b"")
    if len(body) <= PART_BYTES:
        await send(message)
        return
    for start in range(0, len(body), PART_BYTES):
        end = start + PART_BYTES
        more_body = end < len(body) or message.get("more_body", False)
        await send({**message, "body": body[start:end], "more_body": more_body})
