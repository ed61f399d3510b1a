"""A chat: messages in a JSON stream, and a consumer that prints them as they arrive.

python examples/chat.py 127.0.0.1:4438
"""

import asyncio
import sys

from durable_streams_client import Client


async def main(target: str) -> None:
    async with Client(target) as client:
        chat = client.stream("examples/chat")
        await chat.create(content_type="application/json", ttl_s=3600)

        tail = (await chat.head()).offset  # Read only the messages that are appended from now on.

        async def print_messages() -> None:
            async for message in chat.consume(tail).iter_json():
                print(f"{message['user']}: {message['text']}")
                if message["text"] == "bye":
                    return

        reader = asyncio.create_task(print_messages())
        for user, text in [("ada", "hello"), ("bob", "hi!"), ("ada", "bye")]:
            await chat.append({"user": user, "text": text})
        await reader
        await chat.delete()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:4438"))
