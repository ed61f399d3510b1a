"""The scripted backend in Python. harness.py describes it, and backend.mjs is its counterpart."""

import asyncio
import json
import logging
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from pydantic.alias_generators import to_camel, to_snake
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route

from durable_streams_client import Client
from durable_streams_client.ai import AiSdkChats, AnswerJob, ChatLimits, GenerateContext, SendContext, TanStackChats
from durable_streams_client.ai.chats.answer_writer import LEASE_DURATION_S

CLASSES = {"ai-sdk": AiSdkChats, "tanstack": TanStackChats}
handlers: dict[tuple[str, str], Any] = {}
resources = AsyncExitStack()


def record(name: str, fields: dict[str, Any]) -> None:
    call = {to_camel(key): value for key, value in fields.items() if key != "request"}
    if fields.get("request") is not None:
        call["header"] = fields["request"].headers.get("x-custom")
    with Path("calls.jsonl").open("a") as file:
        file.write(json.dumps({"name": name, **call}) + "\n")


class ErrorRecorder(logging.Handler):
    def emit(self, entry: logging.LogRecord) -> None:
        record("onError", {"text": str(entry.exc_info[1]) if entry.exc_info else entry.getMessage()})


async def wait_for_gate(name: str) -> None:
    while not Path(name).exists():  # noqa: ASYNC110 (another process creates the file)
        await asyncio.sleep(0.01)


def read_script(context: GenerateContext) -> Any:
    if context.request is None:
        return json.loads(Path(f"{context.tenant}.json").read_text())
    return context.body.get("script", [])


async def begin_shutdown(request: Any) -> None:
    chats = await get_handler(request)
    closing = asyncio.create_task(chats.__aexit__(None, None, None))
    resources.push_async_callback(asyncio.wait, [closing])
    await asyncio.sleep(0)


async def generate(context: GenerateContext) -> AsyncIterator[Any]:
    record("generate", vars(context))
    for step in read_script(context):
        if "wait" in step:
            await wait_for_gate(step["wait"])
        elif "throw" in step:
            raise RuntimeError(step["throw"])
        elif "cancel" in step:
            raise asyncio.CancelledError
        elif "item" in step:
            yield step["item"]
        elif "close" in step:
            await begin_shutdown(context.request)
        else:
            yield step


async def before_send(context: SendContext) -> Any:
    record("beforeSend", vars(context))
    if "hold" in context.body:
        await wait_for_gate(context.body["hold"])
    refusal = context.body.get("refuse")
    return PlainTextResponse("Refused.", refusal) if refusal else refusal


def on_finish(context: Any) -> None:
    record("onFinish", vars(context))
    if context.chat_id == "failing-hook":
        raise RuntimeError("the hook failed")


def on_exhausted(job: AnswerJob) -> None:
    record("onExhausted", vars(job))


async def recover(chats: AiSdkChats, options: dict[str, Any]) -> None:
    settings: dict[str, Any] = {"retry_delay_s": options["retryDelaySeconds"]}
    if "maxAttempts" in options:
        settings["max_attempts"] = options["maxAttempts"]
    if options.get("onExhausted"):
        settings["on_exhausted"] = on_exhausted
    await resources.enter_async_context(chats.recover(generate, on_finish=on_finish, **settings))


async def get_handler(request: Request) -> Any:
    key = (request.path_params["frontend"], request.headers["x-cluster"])
    if key not in handlers:
        cluster = json.loads(key[1])
        token = cluster.get("token", os.environ["TOKEN"])
        client = Client(cluster["grpc"], token=token, timeout_s=cluster["timeoutSeconds"])
        limits = {to_snake(name): value for name, value in cluster.get("limits", {}).items()}
        handlers[key] = CLASSES[key[0]](
            client,
            prefix=cluster.get("prefix"),
            file_origins=cluster.get("fileOrigins", ()),
            drain_timeout_s=cluster.get("drainSeconds", 20),
            limits=ChatLimits(**limits),
            lease_duration_s=cluster.get("leaseSeconds", LEASE_DURATION_S),
            require_finish_reason=cluster.get("requireFinishReason", True),
        )
        await resources.enter_async_context(client)
        await resources.enter_async_context(handlers[key])
    return handlers[key]


async def serve_chat(request: Request) -> Any:
    login = json.loads(request.headers["x-login"])
    identity = (
        {"user": login.get("user"), "tenant": login.get("tenant")} if isinstance(login, dict) else {"user": login}
    )
    chats = await get_handler(request)
    if "x-logout" in request.headers and isinstance(chats, AiSdkChats):
        identity["has_access"] = lambda: not Path(request.headers["x-logout"]).exists()
    return await chats.dispatch_request(
        request, generate, **identity, client_tools=["locate"], before_send=before_send, on_finish=on_finish
    )


async def call_method(request: Request) -> Response:
    call = await request.json()
    arguments = call["arguments"]
    if call["method"] == "updateMessages":
        arguments = [arguments[0], lambda _: call["arguments"][1]]
    chats = await get_handler(request)
    if call["method"] == "close":
        return JSONResponse(await chats.__aexit__(None, None, None))
    if call["method"] == "recover":
        await recover(chats, call["options"])
        return JSONResponse(None)
    options = {to_snake(name): value for name, value in call["options"].items()}
    if call["method"] == "completeAnswer":
        completion = await chats.complete_answer(*arguments, generate, on_finish=on_finish, **options)
        return JSONResponse({name: value for name, value in vars(completion).items() if value is not None})
    return JSONResponse(await getattr(chats, to_snake(call["method"]))(*arguments, **options))


async def report_exception(request: Request, error: Exception) -> Response:
    return PlainTextResponse(str(error), 500, {"Connection": "close"})


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    logging.getLogger("durable_streams_client").addHandler(ErrorRecorder(logging.ERROR))
    async with resources:
        yield


app = Starlette(
    routes=[
        Route("/methods/{frontend}", call_method, methods=["POST"]),
        Route("/{frontend}/chat{path:path}", serve_chat, methods=["GET", "POST", "DELETE"]),
    ],
    exception_handlers={Exception: report_exception},
    lifespan=lifespan,
)
