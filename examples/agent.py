"""An agent that is idle until a question arrives, and is then woken by a webhook.

DURABLE_STREAMS_WEBHOOKS_ALLOW='http://127.0.0.1:*' durable-streams serve
python examples/agent.py 127.0.0.1:4438
"""

import asyncio
import socket
import sys

import uvicorn
from fastapi import FastAPI, Request, Response

from durable_streams_client import Client, WorkItem
from durable_streams_client.subscriptions.webhooks import WebhookReceiver, WebhookVerificationError

app = FastAPI()


@app.post("/hooks")
async def handle_webhook(request: Request) -> Response:
    """Answer each new question. If this process dies before acknowledging, the webhook is delivered again."""
    client: Client = request.app.state.client
    receiver: WebhookReceiver = request.app.state.receiver
    try:
        wake = await receiver.verify(request.headers, await request.body())
    except WebhookVerificationError:
        return Response(status_code=401)

    async def answer(work: WorkItem) -> None:
        (question,) = work.json()
        await client.stream(work.path.replace("/questions", "/answers")).append(question["text"].upper())

    await wake.run(client, answer)
    return Response(status_code=204)


async def main(target: str) -> None:
    server = uvicorn.Server(uvicorn.Config(app, log_level="warning"))
    listener = socket.create_server(("127.0.0.1", 0))
    server_task = asyncio.create_task(server.serve([listener]))
    port = listener.getsockname()[1]
    async with Client(target) as client:
        subscription = client.subscription("examples-agent")
        await subscription.create("examples/chats/*/questions", webhook=f"http://127.0.0.1:{port}/hooks")
        app.state.client = client
        app.state.receiver = WebhookReceiver(client, subscription.id)
        streams = [
            client.stream(f"examples/chats/1/{name}", content_type="application/json")
            for name in ("answers", "questions")
        ]
        answers, questions = streams
        for stream in streams:
            await stream.create()
        async with answers.consume() as consumer:
            for question in ("what is up?", "really?"):
                await questions.append({"text": question})
                print(question, "->", (await anext(consumer)).json()[0])
        server.should_exit = True
        await server_task  # Let the handler in flight send its acknowledgement.
        await subscription.delete()
        for stream in streams:
            await stream.delete()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:4438"))
