"""Print the text of streams as one JSON object, keyed by path.

Usage: ``python dump.py GRPC-ADDRESS STREAM...``

The token and the CA come from the same environment variables as in the CLI.
"""

import asyncio
import json
import os
import sys

from durable_streams_client import Client, Tls

TIMEOUT_S = 120.0


async def main() -> None:
    target, *streams = sys.argv[1:]
    token = os.environ["DURABLE_STREAMS_TOKEN"]
    tls = Tls(ca=os.environ["DURABLE_STREAMS_CA"])
    async with Client(target, token=token, tls=tls) as client:
        texts = {stream: (await client.stream(stream).read_all(timeout_s=TIMEOUT_S)).text() for stream in streams}
    print(json.dumps(texts))


if __name__ == "__main__":
    asyncio.run(main())
