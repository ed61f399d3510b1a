"""Count the answers that fail when a burst of questions saturates one Python chat backend.

All users ask at the same time, and each page reads its answer to the end. The backend uses gRPC and the default leases.
It reads each answer through the ``openai`` client from a fake model, which sends 50 tokens per second for 8 seconds.

The benchmark fails unless every stored answer is finished and has all its tokens.
"""

import argparse
import asyncio
import contextlib
import json
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import httpx
import uvloop
from openai import AsyncOpenAI

from benchmarks.chat_backends.backend import serve
from durable_streams_client import Client, ai
from tests.support.fake_llm import running_llm
from tests.support.server_process import (
    LOOPBACK,
    READY_TIMEOUT_S,
    ROOT,
    Process,
    clean_environment,
    cpu_s,
    free_ports,
    running_server,
)

MODULE = "benchmarks.scenarios.chat_burst"
TOKENS_PER_SECOND = 50
ANSWER_DURATION_S = 8
TOKEN_COUNT = TOKENS_PER_SECOND * ANSWER_DURATION_S
EXPECTED_TEXT = "".join(f"t{number} " for number in range(TOKEN_COUNT))
QUESTION = {"id": "question", "role": "user", "parts": [{"type": "text", "text": "Hello."}]}
BURST_TIMEOUT_S = 300
LOG_TAIL_CHARACTERS = 2000
COMPLETE = "complete"


async def run_backend(port: int, grpc_target: str, model_url: str) -> None:
    completions = AsyncOpenAI(base_url=model_url, api_key="none").chat.completions

    def generate(context: ai.GenerateContext) -> AsyncIterator[Any]:
        prompt = ai.chat_completions_prompt(context.messages)
        call = completions.create(model="scripted", messages=prompt, stream=True)
        return ai.ui_message_chunks(call)

    async with Client(grpc_target) as client, ai.AiSdkChats(client) as chats:
        await serve(chats, generate, port)


@contextlib.contextmanager
def running_backend(port: int, grpc_target: str, model_url: str, log: Path) -> Iterator[Process]:
    command = [sys.executable, "-m", MODULE, "--backend", str(port), grpc_target, model_url]
    backend = Process(command, clean_environment() | {"no_proxy": LOOPBACK}, ROOT, log)
    try:
        backend.wait_ready()
        yield backend
    finally:
        backend.kill()
        if backend.stderr:
            print(f"end of the backend's log:\n{backend.stderr[-LOG_TAIL_CHARACTERS:]}")


async def ask(port: int, user: str) -> None:
    """Send a question to the chat that has the user's name, and wait until the response ends.

    The response is not parsed, because an HTTP client would compete with the backend for CPU time.
    """
    body = json.dumps({"id": user, "messages": [QUESTION]})
    request = (
        "POST /api/chat HTTP/1.1\r\n"
        f"Host: {LOOPBACK}:{port}\r\n"
        f"User: {user}\r\n"
        "Connection: close\r\n"
        "Content-Type: application/json\r\n"
        f"Content-Length: {len(body)}\r\n"
        f"\r\n{body}"
    )
    reader, writer = await asyncio.open_connection(LOOPBACK, port)
    with contextlib.closing(writer):
        writer.write(request.encode())
        await reader.read()


async def read_outcome(http: httpx.AsyncClient, port: int, user: str) -> str:
    """Load a user's stored answer, and return ``COMPLETE`` or a description of the failure."""
    response = await http.get(f"http://{LOOPBACK}:{port}/api/chat/{user}", headers={"user": user})
    messages = response.raise_for_status().json()["messages"]
    if not messages or messages[-1]["role"] != "assistant":
        return "no stored answer"
    answer = messages[-1]
    status = answer["metadata"]["responseStatus"]
    if status != "finished":
        return f"stored as {status}"
    text = "".join(part["text"] for part in answer["parts"] if part["type"] == "text")
    if text != EXPECTED_TEXT:
        return "finished with the wrong text"
    return COMPLETE


async def measure(answer_count: int) -> Counter[str]:
    """Run one burst, print its duration, and count the answers by outcome."""
    users = [f"user-{index}" for index in range(answer_count)]
    port = free_ports(1)[0]
    async with contextlib.AsyncExitStack() as stack:
        node = stack.enter_context(running_server())
        grpc_target = f"{LOOPBACK}:{node.ports['grpc']}"
        model = await stack.enter_async_context(running_llm())
        model.pause_s = 1 / TOKENS_PER_SECOND
        model_url = f"{model.url}/{TOKEN_COUNT}/v1"
        backend = stack.enter_context(running_backend(port, grpc_target, model_url, node.folder / "backend.log"))
        http = await stack.enter_async_context(httpx.AsyncClient(timeout=READY_TIMEOUT_S, trust_env=False))
        # This request waits until the backend serves requests and has connected to the node.
        await read_outcome(http, port, "warm-up")

        started_at_s = time.monotonic()
        initial_cpu_s = cpu_s(backend.pid)
        async with asyncio.timeout(BURST_TIMEOUT_S):
            await asyncio.gather(*(ask(port, user) for user in users))
        print(f"duration of the burst: {time.monotonic() - started_at_s:.1f} s")
        print(f"CPU time of the backend: {cpu_s(backend.pid) - initial_cpu_s:.1f} s")
        return Counter([await read_outcome(http, port, user) for user in users])


def main() -> None:
    parser = argparse.ArgumentParser(prog=f"python -m {MODULE}", description=__doc__)
    parser.add_argument("--answers", type=int, default=300, help="default: %(default)s")
    parser.add_argument("--backend", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.backend:
        port, grpc_target, model_url = options.backend
        uvloop.run(run_backend(int(port), grpc_target, model_url))
        return

    # On uvloop, the fake model would log an exception for each call that the backend cancels.
    outcomes = asyncio.run(measure(options.answers))
    for outcome, count in outcomes.most_common():
        print(f"{outcome}: {count}")
    failed_count = options.answers - outcomes[COMPLETE]
    print(f"{failed_count} of {options.answers} answers failed.")
    if failed_count:
        sys.exit(1)


if __name__ == "__main__":
    main()
