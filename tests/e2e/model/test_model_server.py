"""Both chat helpers, the proxy and stop, with the OpenAI client and llama.cpp."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import httpx2
import pytest

from durable_streams_client import Client
from durable_streams_client.ai import AiSdkChats, DurableTransport, TanStackChats
from tests.support.chats import TENANT, Helper, read_prompt, send, stop
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Process, Server, free_ports, running, running_server, wait_until

pytestmark = [pytest.mark.nightly(part="model"), pytest.mark.loop("asyncio", timeout_s=180)]
each_helper = pytest.mark.parametrize("helper", [AiSdkChats, TanStackChats])

HERE = Path(__file__).parent
INSTALL_DIR = HERE.parents[2] / ".cache" / "model"
SECRET = "a-secret-for-these-tests"
PROXY_SETTINGS = {"proxy_secret": SECRET, "proxy_allow": f"http://{LOOPBACK}:*"}
QUESTION = "What is the capital of France?"
PROMPT = [{"role": "user", "content": QUESTION}]
ENDLESS = {"extra_body": {"ignore_eos": True, "cache_prompt": False}}
LONG_ANSWER_TOKENS = 300
STARTED = "processing task"
ENDED = "stop processing"
"""The messages that llama.cpp logs once per request."""


class ModelServer:
    """A llama.cpp server with one thread, which handles one request at a time."""

    def __init__(self, folder: Path) -> None:
        [port] = free_ports(1)
        self.url = f"http://{LOOPBACK}:{port}"
        command = [
            *(str(INSTALL_DIR / "env/bin/llama-server"), "--model", str(INSTALL_DIR / "model.gguf")),
            *("--host", LOOPBACK, "--port", str(port), "--threads", "1", "--parallel", "1", "--ctx-size", "2048"),
            *("--no-webui", "--jinja", "--chat-template-file", str(HERE / "tools.jinja")),
        ]
        environment = os.environ | {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}
        self.process = Process(command, environment, folder, folder / "llama.log")

    def is_ready(self) -> bool:
        with contextlib.suppress(httpx2.TransportError):
            return httpx2.get(f"{self.url}/health").is_success
        return False

    def count_in_log(self, text: str) -> int:
        return self.process.stderr.count(text)

    async def wait_for_log(self, text: str, count: int) -> None:
        """Wait until the log has ``count`` occurrences of ``text``."""
        await asyncio.to_thread(wait_until, lambda: self.count_in_log(text) >= count, f"llama.cpp did not log {text!r}")

    def read_slot(self) -> Any:
        return httpx2.get(f"{self.url}/slots").json()[0]

    @contextlib.asynccontextmanager
    async def connect(self, proxy: Server | None = None) -> AsyncIterator[Callable[..., Any]]:
        """Yield the ``create`` method of an OpenAI client, with defaults for short and repeatable answers."""
        from openai import AsyncOpenAI  # The import would slow down the collection of every tier.

        http = httpx2.AsyncClient(transport=DurableTransport(f"{proxy.url}/v1/proxy", SECRET) if proxy else None)
        async with AsyncOpenAI(base_url=f"{self.url}/v1", api_key="none", http_client=http) as client:
            create = client.chat.completions.create
            yield partial(create, model="smol", temperature=0, max_tokens=12, extra_body={"cache_prompt": False})


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ModelServer]:
    server = ModelServer(tmp_path_factory.mktemp("model"))
    try:
        wait_until(server.is_ready, lambda: server.process.stderr)
        yield server
    finally:
        server.process.kill()


@pytest.fixture(scope="module")
def node() -> Iterator[Server]:
    with running_server("--in-memory", folder=None, **PROXY_SETTINGS) as server:
        yield server


@pytest.fixture(scope="module")
def gateway(node: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    server = GatewayServer(tmp_path_factory.mktemp("gateway"), [grpc_target(node)])
    server.settings = PROXY_SETTINGS
    with running(server):
        yield server


def grpc_target(node: Server) -> str:
    return f"{LOOPBACK}:{node.ports['grpc']}"


async def call_as_source(create: Callable[..., Any], prompt: list[Any], /, **options: Any) -> AsyncIterator[Any]:
    """Yield a model's response like a careless application, which never closes the stream."""
    response = await create(messages=prompt, **options)
    if options["stream"]:
        async for chunk in response:
            yield chunk
    else:
        yield response


@each_helper
async def test_stores_same_answers_as_direct_calls(model: ModelServer, node: Server, helper: type[Helper]) -> None:
    chat_id = uuid4().hex
    expected = []
    async with Client(grpc_target(node)) as client, model.connect() as direct, model.connect(node) as proxied:
        for question in (QUESTION, "And of Italy?"):
            async with helper(client, drain_timeout_s=120) as chats:
                await send(chats, chat_id, question, lambda prompt: proxied(messages=prompt, stream=True))
            expected.append({"role": "user", "content": question})
            expected.append(
                {"role": "assistant", "content": (await direct(messages=expected)).choices[0].message.content}
            )
        assert await read_prompt(chats, chat_id) == expected
    assert "Paris" in expected[1]["content"]


@each_helper
async def test_stores_tool_call(model: ModelServer, node: Server, helper: type[Helper]) -> None:
    schema = {"type": "object", "properties": {"country": {"enum": ["France"]}}, "required": ["country"]}
    tools = [{"type": "function", "function": {"name": "capital", "parameters": schema}}]
    call = {"id": "1", "type": "function", "function": {"name": "capital", "arguments": '{"country": "France"}'}}
    examples = [*PROMPT, {"role": "assistant", "tool_calls": [call]}] * 2  # The model is too small to do without them.

    def call_model(messages: list[Any]) -> Any:
        options = {"tools": tools, "tool_choice": "required", "parallel_tool_calls": False, "max_tokens": 48}
        return create(messages=examples + messages, stream=True, **options)

    chat_id = uuid4().hex
    async with Client(grpc_target(node)) as client, model.connect(node) as create:
        async with helper(client, drain_timeout_s=120) as chats:
            await send(chats, chat_id, QUESTION, call_model)
        [_, answer] = await chats.messages(chat_id, tenant=TENANT)
    assert [part["input"] for part in answer["parts"] if "input" in part] == [{"country": "France"}]


@each_helper
@pytest.mark.parametrize("mode", ["direct", "streamed", "whole"])
async def test_stop_cancels_generation(
    model: ModelServer, node: Server, gateway: Server, helper: type[Helper], mode: str
) -> None:
    chat_id = uuid4().hex
    call_count = model.count_in_log(STARTED) + 1
    options = {"stream": mode != "whole", "max_tokens": LONG_ANSWER_TOKENS, **ENDLESS}
    async with (
        Client(grpc_target(node)) as client,
        model.connect(None if mode == "direct" else gateway) as create,
        helper(client) as chats,
        helper(client) as other_backend,
    ):
        if mode == "direct":
            await send(chats, chat_id, QUESTION, lambda prompt: create(messages=prompt, **options))
        else:
            await send(chats, chat_id, QUESTION, partial(call_as_source, create, **options))
        await model.wait_for_log(STARTED, call_count)
        await stop(other_backend, chat_id)
        await model.wait_for_log(ENDED, call_count)
    slot = model.read_slot()
    token_count = slot["next_token"][0]["n_decoded"]
    print(f"generated {token_count} of {LONG_ANSWER_TOKENS} tokens")
    assert token_count < LONG_ANSWER_TOKENS
    assert not slot["is_processing"]
    assert model.count_in_log(STARTED) == call_count


@pytest.mark.parametrize("stream", [True, False])
async def test_named_request_survives_shutdown(model: ModelServer, node: Server, gateway: Server, stream: bool) -> None:
    call_count = model.count_in_log(STARTED) + 1
    options = {"stream": stream, "max_tokens": 64, "extra_headers": {"Durable-Request": uuid4().hex}, **ENDLESS}
    async with (
        Client(grpc_target(node)) as client,
        model.connect(gateway) as create,
        AiSdkChats(client, drain_timeout_s=0) as chats,
    ):
        await send(chats, uuid4().hex, QUESTION, partial(call_as_source, create, **options))
        await model.wait_for_log(STARTED, call_count)

    async def resume(proxy: Server) -> list[Any]:
        async with model.connect(proxy) as create:
            return [chunk async for chunk in call_as_source(create, PROMPT, **options)]

    first, second = await asyncio.gather(resume(node), resume(gateway))
    assert first == second
    assert first[-1].choices[0].finish_reason == "length"
    assert model.count_in_log(STARTED) == call_count
