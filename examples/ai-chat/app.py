"""A multi-user chat backend for Vercel's AI SDK. Streams are its only database."""

import asyncio
import hashlib
import os
import secrets
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import unquote

from fastapi import Body, Cookie, Depends, FastAPI, Header, HTTPException, Request, Response
from fastapi.responses import FileResponse, JSONResponse, PlainTextResponse
from fastapi.staticfiles import StaticFiles
from openai import APIConnectionError, APIStatusError, AsyncOpenAI

from durable_streams_client import (
    Client,
    DurableStreamError,
    ModelError,
    RetryPolicy,
    Stream,
    StreamNotFoundError,
    Tls,
    UnavailableError,
    UnsupportedPartError,
    WorkItem,
    tenant_prefix,
    tokens,
)
from durable_streams_client.ai import (
    AiSdkChats,
    GenerateContext,
    SendContext,
    chat_completions_prompt,
    ui_message_chunks,
)

BUILT = Path(__file__).parent / "built"
PASSWORDS = {"alice": "wonderland", "bob": "builder"}  # Replace these with your identity provider.
TEAM = "org-team"  # The tenant of the team chat. Each user is a tenant too, so no user may have this name.
COOKIE = "ai-chat-session"  # All ports of a host share their cookies, so the name is specific.
MODEL = os.environ.get("OPENAI_MODEL", "gpt-5.4-mini")
SIGNING_KEY = tokens.signing_key(Path(os.environ["DURABLE_STREAMS_AUTH_FILE"]))
READ_TOKEN_TTL_S = float(os.environ.get("CHAT_TOKEN_TTL", "60"))
RETRY_DELAY_S = int(os.environ.get("CHAT_RETRY_DELAY", "20"))
PREFIXES = ["tenants/", "logins/", "deleted/", "answer-jobs/", "wakes/"]
PROVIDER_ERRORS = {
    401: "The model provider has rejected the API key. Check OPENAI_API_KEY.",
    404: "The model provider does not have this model. Check OPENAI_MODEL and OPENAI_BASE_URL.",
    429: "The model provider's rate limit or quota is exceeded.",
}
# A purge must end before a login reopens the account. With several processes, give each new account a new ID instead.
ACCOUNT_LOCKS: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)


def connect() -> Client:
    return Client(
        os.environ["DURABLE_STREAMS_TARGET"],
        token=lambda: tokens.mint(SIGNING_KEY, all=PREFIXES, allow=["revoke"], subject="app"),
        tls=Tls(os.environ["DURABLE_STREAMS_CA"]) if "DURABLE_STREAMS_CA" in os.environ else None,
    )


async def purge(user: str) -> None:
    client: Client = app.state.client
    await client.stream(f"deleted/{tenant_prefix(user)}marker").create(ttl_s=24 * 3600)  # See purge_if_deleted().
    await client.delete_prefix(f"logins/{tenant_prefix(user)}")
    await client.revoke_tokens(f"user:{user}")
    await client.delete_prefix(tenant_prefix(user))  # This also ends the user's tasks and responses in flight.


async def purge_if_deleted(user: str) -> bool:
    """Return whether the account was deleted. If so, remove what a request in flight has stored since then."""
    async with ACCOUNT_LOCKS[user]:
        is_deleted = bool((await app.state.client.measure_prefix(f"deleted/{tenant_prefix(user)}")).streams)
        if is_deleted:
            await purge(user)
    return is_deleted


async def generate(context: GenerateContext) -> AsyncIterator[Any]:
    if await purge_if_deleted(context.user):
        return
    # After a regeneration or a continuation, the answer's owner need not be the question's author.
    yield {"type": "message-metadata", "messageMetadata": {"owner": context.user}}
    model: AsyncOpenAI = app.state.model
    call = model.chat.completions.create(model=MODEL, messages=chat_completions_prompt(context.messages), stream=True)
    async for chunk in ui_message_chunks(call):
        yield chunk


def format_error(error: Exception) -> str:
    """Return the text that pages show for a failed answer. The provider's own text can contain a part of the key."""
    match error:
        case APIStatusError(status_code=status):
            return PROVIDER_ERRORS.get(status, f"The model provider has responded with status {status}.")
        case APIConnectionError():
            return "The connection to the model provider has failed. Check OPENAI_BASE_URL."
        case UnsupportedPartError():
            return str(error)
        case _:
            return "The answer was interrupted."


def abandoned_tasks(user: str) -> Stream:
    """Return the stream of the chat IDs of the tasks that have used up their attempts."""
    client: Client = app.state.client
    return client.stream(f"{tenant_prefix(user)}abandoned-tasks", content_type="application/json")


async def run_task(work: WorkItem) -> None:
    """Answer a task. A user's tasks run in order. After a failure or a crash, the subscription repeats the call."""
    (task,) = work.json()
    user = task["user"]
    if await purge_if_deleted(user):
        return
    chats: AiSdkChats = app.state.chats
    complete = partial(chats.complete_answer, task["chatId"], task["questionId"], generate, tenant=user, user=user)
    try:
        completion = await complete()
    except ModelError:
        completion = await complete()  # After a crash, the first call may only have waited for the dead response.
    if completion.status == "exhausted":
        abandoned = abandoned_tasks(user)
        await abandoned.create()
        await abandoned.append(task["chatId"])


async def run_worker() -> None:
    retry = RetryPolicy(max_attempts=10, delay_s=RETRY_DELAY_S, timeout_s=3600)
    async with app.state.client.worker("wakes/agents", retry=retry) as worker:
        await worker.run(run_task)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with (
        connect() as client,
        AsyncOpenAI() as model,
        # The short lease shows a killed backend quickly. Keep the default in production, where pauses are more common.
        AiSdkChats(client, drain_timeout_s=2, lease_duration_s=5, format_error=format_error) as chats,
        asyncio.TaskGroup() as group,
    ):
        app.state.client = client
        app.state.model = model
        app.state.chats = chats
        for user in PASSWORDS:  # With a subscription for each user, a slow task occupies only one agent.
            await client.subscription(user).create(f"{tenant_prefix(user)}tasks", wake_stream="wakes/agents", lease_s=5)
        workers = [group.create_task(run_worker()) for _ in range(4)]
        async with chats.recover(generate, retry_delay_s=RETRY_DELAY_S):
            yield
        for worker in workers:
            worker.cancel()


def login_stream(session: Annotated[str, Cookie(alias=COOKIE)] = "") -> Stream:
    """Return the stream that exists while a session is valid. Its path does not reveal the cookie."""
    user = session.rpartition(":")[0] or "anonymous"
    client: Client = app.state.client
    return client.stream(f"logins/{tenant_prefix(user)}{hashlib.sha256(session.encode()).hexdigest()}")


async def authenticate(
    login: Annotated[Stream, Depends(login_stream)], page_user: Annotated[str | None, Header()] = None
) -> str:
    try:
        user = str((await login.head()).metadata["user"])
    except StreamNotFoundError:
        raise HTTPException(401, "Log in first.") from None
    if page_user is not None and unquote(page_user) != user:
        raise HTTPException(401, "Another user has logged in. Reload the page.")
    return user


User = Annotated[str, Depends(authenticate)]
Field = Annotated[str, Body(embed=True, min_length=1, max_length=10_000)]
TaskId = Annotated[str, Body(alias="id", pattern=r"^[0-9]{13}-task-[0-9A-Za-z]{1,32}$")]  # IDs sort by time.
app = FastAPI(lifespan=lifespan)


@app.exception_handler(UnavailableError)
async def report_outage(_request: Request, _error: UnavailableError) -> Response:
    return JSONResponse({"detail": "The cluster is unavailable. Try again."}, 503)


@app.post("/api/login")
async def log_in(user: Field, password: Field, response: Response) -> None:
    if user not in PASSWORDS or not secrets.compare_digest(password.encode(), PASSWORDS[user].encode()):
        raise HTTPException(403, "The user name or the password is wrong.")
    session = f"{user}:{secrets.token_urlsafe()}"
    async with ACCOUNT_LOCKS[user]:
        await login_stream(session).create(metadata={"user": user}, ttl_s=24 * 3600)
        await app.state.client.delete_prefix(f"deleted/{tenant_prefix(user)}")  # A login opens a new, empty account.
    response.set_cookie(COOKIE, session, httponly=True, samesite="strict")


@app.post("/api/logout")
async def log_out(user: User, login: Annotated[Stream, Depends(login_stream)]) -> None:
    await login.delete()  # This comes first, so that no page can replace its revoked token.
    await app.state.client.revoke_tokens(f"user:{user}")


@app.post("/api/delete-account")
async def delete_account(user: User) -> None:
    async with ACCOUNT_LOCKS[user]:
        await purge(user)


@app.get("/api/session")
async def get_session(user: User, response: Response) -> dict[str, str]:
    """Return a short-lived token with which the dashboard reads the user's chats directly from the cluster."""
    prefix = f"{tenant_prefix(user)}chats/"
    token = tokens.mint(SIGNING_KEY, read=prefix, list=prefix, subject=f"user:{user}", ttl_s=READ_TOKEN_TTL_S)
    response.headers["Cache-Control"] = "no-store"
    return {"user": user, "model": MODEL, "url": os.environ["DURABLE_STREAMS_URL"], "prefix": prefix, "token": token}


@app.api_route("/api/chat{path:path}", methods=["GET", "POST", "DELETE"], include_in_schema=False)
async def chat(request: Request, user: User) -> Response:
    chats: AiSdkChats = app.state.chats
    return await chats.dispatch_request(request, generate, user=user, sdk_version=7)


def check_author(context: SendContext) -> Response | None:
    """Refuse a new or edited question unless it names its sender. The page supplies the metadata."""
    if any(message.get("metadata") != {"author": context.user} for message in context.new_messages):
        return PlainTextResponse(f"The author of your question must be {context.user}.", 403)
    return None


@app.api_route("/api/team/chat{path:path}", methods=["GET", "POST", "DELETE"], include_in_schema=False)
async def team_chat(request: Request, user: User, login: Annotated[Stream, Depends(login_stream)]) -> Response:
    chats: AiSdkChats = app.state.chats
    has_access = partial(authenticate, login)  # A logout also ends the stream of another member's answer.
    return await chats.dispatch_request(
        request, generate, tenant=TEAM, user=user, has_access=has_access, before_send=check_author, sdk_version=7
    )


@app.post("/api/tasks")
async def queue_task(chat_id: TaskId, text: Field, user: User) -> None:
    """Store a task's question, and queue it. A repeated request causes no second answer."""
    chats: AiSdkChats = app.state.chats
    question_id = await chats.add_question(chat_id, text, tenant=user, user=user, message_id="task")
    tasks = app.state.client.stream(f"{tenant_prefix(user)}tasks", content_type="application/json")
    try:
        await tasks.create()
        await tasks.append({"chatId": chat_id, "questionId": question_id, "user": user})
    except DurableStreamError:
        await chats.delete_chat(chat_id, tenant=user)  # Otherwise, the task would be listed as waiting forever.
        raise


@app.get("/api/tasks/abandoned")
async def list_abandoned_tasks(user: User) -> list[str]:
    try:
        return (await abandoned_tasks(user).read(tail=50)).json()
    except StreamNotFoundError:
        return []


@app.get("/")
async def index_page() -> FileResponse:
    # Another example may use this address next.
    return FileResponse(BUILT / "index.html", headers={"cache-control": "no-cache"})


app.mount("/", StaticFiles(directory=BUILT))
