"""The AI SDK: the jobs and the worker of ``recover``. ``tests/interop/long_runs`` kills their processes."""

import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest

from durable_streams_client import sync, tokens
from tests.contract.harness import KEY, Backend, Json, Page, new_id
from tests.support.server_process import LOOPBACK, Server, free_ports, wait_until

pytestmark = pytest.mark.integration

SCOPES = ("create", "append", "read", "delete", "subscribe")
THROW = {"throw": "overloaded"}
NEVER_DUE_S = 3600
"""A retry delay that outlasts the test, which then creates each due job itself."""
OpenPage = Callable[..., Page]


@pytest.fixture
def client(node: Server) -> Iterator[sync.Client]:
    with sync.Client(node.url, token=tokens.mint(KEY, all=["answer-jobs/", "wakes/"], subject="backend")) as client:
        yield client


@pytest.fixture
def open_page(backend: Backend) -> Iterator[OpenPage]:
    """Return a function that opens a page of a new handler, by default with a new prefix."""
    pages = []

    def open_page(backend: Backend = backend, **cluster: Any) -> Page:
        token = tokens.mint(KEY, all=["tenants/", "answer-jobs/", "wakes/"], subject="backend")
        pages.append(Page(backend, "ai-sdk", cluster={"prefix": new_id(), "token": token, "id": new_id(), **cluster}))
        return pages[-1]

    yield open_page
    for page in pages:
        page.call("close", timeoutMs=0)


@pytest.fixture
def page(open_page: OpenPage) -> Page:
    return open_page()


@pytest.fixture
def limited_page(open_page: OpenPage) -> Page:
    """Return a page whose user may run one attempt at a time, and whose answers have one attempt each."""
    page = open_page(limits={"maxAnswers": 1}, drainSeconds=0)
    recover(page, retryDelaySeconds=NEVER_DUE_S, maxAttempts=1, onExhausted=True)
    return page


def recover(page: Page, **options: Any) -> None:
    page.call("recover", **{"retryDelaySeconds": 1, **options})


def list_jobs(client: sync.Client, page: Page) -> list[str]:
    return [listed.path for listed in client.list(f"answer-jobs/{page.cluster['prefix']}/")]


def wait_for_end_of_jobs(client: sync.Client, page: Page) -> None:
    wait_until(lambda: not list_jobs(client, page), lambda: f"a job remains: {page.errors()}")


def deliver_jobs(client: sync.Client, page: Page, *chat_ids: str) -> int:
    """Have the worker process a job for question ``q`` of each chat, and return the number of jobs that it leaves."""
    earlier_count = len(list_jobs(client, page))
    paths = set()
    for chat_id in chat_ids:
        stream = client.stream(f"answer-jobs/{page.cluster['prefix']}/{new_id()}", content_type="application/json")
        stream.create()
        stream.append({"chatId": chat_id, "questionId": "q", **page.login}, close=True)
        paths.add(stream.path)
    wait_until(lambda: paths.isdisjoint(list_jobs(client, page)), lambda: f"a delivery has failed: {page.errors()}")
    return len(list_jobs(client, page)) - earlier_count


def add_questions(page: Page, *chat_ids: str) -> None:
    for chat_id in chat_ids:
        page.call("addQuestion", chat_id, "Pay", user=page.login["user"], messageId="q")


def has_answer(page: Page, chat_id: str) -> bool:
    return len(page.call("messages", chat_id)) == 2


def start_attempt(client: sync.Client, page: Page, chat_id: str, *last_steps: Json) -> str:
    """Deliver jobs until the worker starts an attempt. Return the gate for which that attempt waits."""
    gate = new_id()
    page.set_script([*page.answer("Working", gate=gate), *last_steps])
    add_questions(page, chat_id)

    def try_to_start() -> bool:
        deliver_jobs(client, page, chat_id)
        return has_answer(page, chat_id)

    wait_until(try_to_start, "the worker starts no attempt")
    wait_until(lambda: "Working" in str(page.call("messages", chat_id)), "the attempt writes nothing")
    return gate


def send_failing_question(page: Page) -> None:
    page.complete("c", [page.question("Pay", "q")], script=[*page.tool_chunks("paid"), THROW])


def read_answer(page: Page) -> Json:
    _, answer = page.call("messages", "c")
    return dict(answer)


def read_status(page: Page) -> str:
    return str(read_answer(page)["metadata"]["responseStatus"])


def test_job_precedes_model_call_and_ends_with_answer(page: Page, client: sync.Client) -> None:
    recover(page)
    gate = new_id()
    page.start("c", [page.question("Pay")], script=page.answer("Done", gate=gate))
    assert len(list_jobs(client, page)) == 1
    page.backend.open_gate(gate)
    wait_for_end_of_jobs(client, page)
    assert len(page.calls("generate")) == 1
    assert page.errors() == []


def test_first_attempt_does_not_wait_for_retry_delay(page: Page) -> None:
    recover(page, retryDelaySeconds=3600)
    page.set_script(page.answer("Done"))
    send_failing_question(page)
    assert sorted(call["status"] for call in page.wait_for("onFinish", 2)) == ["failed", "finished"]
    parts = read_answer(page)["parts"]
    assert parts[0]["output"] == "paid"
    assert parts[-1]["text"] == "Done"


def test_progress_does_not_reset_default_bound(page: Page, client: sync.Client) -> None:
    recover(page)
    page.set_script([*page.text_chunks("More"), THROW])
    send_failing_question(page)
    wait_for_end_of_jobs(client, page)
    assert len(page.calls("generate")) == 1 + 5
    assert page.errors()[-1] == "an answer has failed and has no attempt left"


def test_reports_exhausted_answer_to_hook(page: Page, client: sync.Client) -> None:
    recover(page, maxAttempts=1, onExhausted=True)
    page.set_script([THROW])
    send_failing_question(page)
    wait_for_end_of_jobs(client, page)
    assert len(page.calls("generate")) == 1 + 1
    assert page.calls("onExhausted") == [{"chatId": "c", "questionId": "q", "tenant": page.tenant, "user": "ann"}]


def send_failing_regeneration(client: sync.Client, page: Page) -> Json:
    """Fail the regeneration of an answer and its first attempt, and return the old answer."""
    question = page.question("Pay", "q")
    old = page.complete("c", [question], script=page.answer("Old"))["message"]
    wait_for_end_of_jobs(client, page)
    page.set_script([THROW])
    page.complete("c", [question], script=[THROW], trigger="regenerate-message")
    page.wait_for("onFinish", 3)
    return old


def test_failed_regeneration_is_undone_only_after_last_attempt(page: Page, client: sync.Client) -> None:
    recover(page, retryDelaySeconds=NEVER_DUE_S, maxAttempts=2, onExhausted=True)
    old = send_failing_regeneration(client, page)
    assert page.request("GET", "/c").json()["messages"][1]["metadata"]["responseStatus"] == "failed"
    deliver_jobs(client, page, "c")
    page.wait_for("onFinish", 4)
    # A crash after the restoration repeats the delivery, which must still reach the hook.
    for count in (1, 2):
        deliver_jobs(client, page, "c")
        assert read_answer(page) == old
        assert len(page.calls("onExhausted")) >= count
    assert len(page.calls("generate")) == 4


def test_stop_undoes_failed_regeneration(page: Page, client: sync.Client) -> None:
    recover(page, retryDelaySeconds=NEVER_DUE_S, onExhausted=True)
    old = send_failing_regeneration(client, page)
    page.stop("c")
    deliver_jobs(client, page, "c")
    assert read_answer(page) == old
    assert len(page.calls("generate")) == 3
    assert page.calls("onExhausted") == []


def test_delivery_replaces_its_job_while_answer_runs(page: Page, client: sync.Client) -> None:
    recover(page)
    gate = new_id()
    page.set_script(page.answer("Done", gate=gate))
    page.call("ask", "c", "Pay", user="ann")
    seen: set[str] = set()

    def has_seen_three_jobs() -> bool:
        jobs = list_jobs(client, page)
        assert jobs != []
        seen.update(jobs)
        return len(seen) >= 3

    wait_until(has_seen_three_jobs, "a delivery waits for the answer")
    page.backend.open_gate(gate)
    wait_for_end_of_jobs(client, page)
    assert len(page.calls("generate")) == 1


def test_postpones_attempts_beyond_limit_of_user(limited_page: Page, client: sync.Client) -> None:
    page = limited_page
    chat_ids = ["a", "b", "c"]
    page.set_script([{"wait": new_id()}])
    add_questions(page, *chat_ids)
    assert deliver_jobs(client, page, *chat_ids) == len(chat_ids)
    assert sum(has_answer(page, chat_id) for chat_id in chat_ids) == 1
    assert page.errors() == []


def test_postponed_ask_keeps_its_only_attempt(open_page: OpenPage, client: sync.Client) -> None:
    page = open_page(limits={"maxAnswers": 1}, drainSeconds=0)
    recover(page, maxAttempts=1)
    gate = start_attempt(client, page, "running")
    page.call("ask", "c", "Pay", user="ann")
    jobs = set(list_jobs(client, page))
    wait_until(lambda: jobs.isdisjoint(list_jobs(client, page)), "a job was not delivered")
    assert not has_answer(page, "c")
    page.backend.open_gate(gate)
    page.wait_for("onFinish", 2)
    assert read_status(page) == "finished"


def test_limit_of_attempts_spares_other_users_pages_and_direct_calls(limited_page: Page, client: sync.Client) -> None:
    page = limited_page
    start_attempt(client, page, "running")
    start_attempt(client, page.as_member("bob"), "other-user")
    start_attempt(client, replace(page, login={"tenant": new_id(), "user": "ann"}), "other-tenant")
    page.set_script(page.answer("Done"))
    add_questions(page, "direct")
    assert page.call("completeAnswer", "direct", "q", user="ann")["status"] == "finished"
    assert page.complete("c", [page.question("Pay")], script=page.answer("Done"))["status"] == "finished"


def test_ended_answers_release_permits_and_end_their_jobs_at_limit(limited_page: Page, client: sync.Client) -> None:
    page = limited_page
    gate = start_attempt(client, page, "finished")
    page.backend.open_gate(gate)
    gate = start_attempt(client, page, "exhausted", THROW)
    page.backend.open_gate(gate)
    gate = start_attempt(client, page, "stopped")
    page.stop("stopped")
    page.backend.open_gate(gate)
    gate = start_attempt(client, page, "deleted")
    page.request("DELETE", "/deleted")
    page.backend.open_gate(gate)

    start_attempt(client, page, "running")
    assert deliver_jobs(client, page, "finished", "exhausted", "stopped", "deleted") == 0
    assert [call["chatId"] for call in page.calls("onExhausted")] == ["exhausted"]


def test_attempt_that_cannot_be_stored_releases_its_permit(open_page: OpenPage, client: sync.Client) -> None:
    owner = open_page()
    prefix = owner.cluster["prefix"]
    add_questions(owner, "read-only")
    writable = ["answer-jobs/", "wakes/", f"tenants/{owner.tenant}/{prefix}/c", f"tenants/{owner.tenant}/{prefix}/c/"]
    token = tokens.mint(KEY, all=writable, read="tenants/", subject="backend")
    page = open_page(prefix=prefix, token=token, limits={"maxAnswers": 1}, drainSeconds=0)
    page.login = owner.login
    recover(page, retryDelaySeconds=NEVER_DUE_S)
    page.call("ask", "read-only", "Pay", user="ann", messageId="q")
    with sync.Client(page.backend.node.url, token=token) as subscriber:
        subscription = subscriber.subscription(f"answers-{prefix}")
        wait_until(lambda: any(job.checkpoint.error for job in subscription.read().streams), "no delivery has failed")
    start_attempt(client, page, "c")


def test_repeated_ask_answers_once(page: Page, client: sync.Client) -> None:
    recover(page)
    page.set_script(page.answer("Done"))
    for _ in range(2):
        assert page.call("ask", "c", "Pay", user="Michał", messageId="q") == "q"
    wait_for_end_of_jobs(client, page)
    assert [call["user"] for call in page.calls("generate")] == ["Michał"]
    assert read_status(page) == "finished"


def test_direct_calls_and_invalid_questions_leave_no_job(page: Page, client: sync.Client) -> None:
    recover(page)
    page.set_script([THROW])
    page.call("addQuestion", "c", "Pay", user="ann", messageId="q")
    with pytest.raises(RuntimeError, match="the response failed"):
        page.call("completeAnswer", "c", "q", user="ann")
    with pytest.raises(RuntimeError, match="the chat ID must be"):
        page.call("ask", "", "Pay", user="ann")
    with pytest.raises(RuntimeError, match="the user must be"):
        page.call("ask", "c", "Pay", user="")
    assert list_jobs(client, page) == []


def test_backend_without_recovery_creates_no_job(page: Page, client: sync.Client) -> None:
    with pytest.raises(RuntimeError, match="ask needs recovery"):
        page.call("ask", "c", "Pay", user="ann")
    assert page.call("messages", "c") == []
    send_failing_question(page)
    assert list_jobs(client, page) == []


def test_each_prefix_continues_only_its_own_answers(
    page: Page, open_page: OpenPage, backends: dict[str, Backend], client: sync.Client
) -> None:
    [other_backend] = [backend for backend in backends.values() if backend is not page.backend]
    other = replace(open_page(other_backend, prefix=f"{page.cluster['prefix']}/staging"), login=page.login)
    for agent in (page, other):
        recover(agent)
        agent.set_script(agent.answer(agent.cluster["prefix"]))
    for agent in (page, other):
        send_failing_question(agent)
    for agent in (page, other):
        wait_for_end_of_jobs(client, agent)
        assert read_answer(agent)["parts"][-1]["text"] == agent.cluster["prefix"]


def test_other_language_continues_answer_of_closed_backend(
    open_page: OpenPage, backends: dict[str, Backend], client: sync.Client
) -> None:
    page = open_page(drainSeconds=0)
    recover(page)
    page.start("c", [page.question("Pay")], script=[{"wait": new_id()}])
    page.call("close", timeoutMs=0)
    assert read_status(page) == "failed"

    [other_backend] = [backend for backend in backends.values() if backend is not page.backend]
    other = replace(open_page(other_backend, prefix=page.cluster["prefix"]), login=page.login)
    other.set_script(other.answer("Done"))
    recover(other, maxAttempts=1)
    wait_for_end_of_jobs(client, other)
    assert read_status(other) == "finished"
    assert len(page.calls("generate")) == 1


def test_worker_starts_again_after_fatal_error(page: Page, client: sync.Client) -> None:
    recover(page)
    page.set_script(page.answer("Done"))
    page.call("ask", "first", "Pay", user="ann")
    wait_for_end_of_jobs(client, page)
    name = f"answers-{page.cluster['prefix']}"
    client.subscription(name).delete()
    client.stream(f"wakes/{name}").delete()  # Otherwise, an idle worker notices nothing until its next poll.
    page.wait_for_errors()
    wait_until(lambda: name in [info.id for info in client.subscriptions()], "the subscription is missing")
    send_failing_question(page)
    wait_for_end_of_jobs(client, page)
    assert read_status(page) == "finished"


@pytest.mark.parametrize(
    ("prefix", "missing"), [*(("answer-jobs/", scope) for scope in SCOPES), ("wakes/", "create"), ("wakes/", "read")]
)
def test_missing_permission_fails_start_and_names_prefix(open_page: OpenPage, prefix: str, missing: str) -> None:
    scopes: Json = {scope: ["answer-jobs/", "wakes/"] for scope in SCOPES}
    scopes[missing].remove(prefix)
    page = open_page(token=tokens.mint(KEY, all="tenants/", **scopes))
    with pytest.raises(RuntimeError, match=f"cannot recover answers: .*{prefix}"):
        recover(page)
    assert page.complete("c", [page.question("Pay")], script=page.answer("Done"))["status"] == "finished"
    assert page.errors() == []


def test_reports_suspended_subscription_and_continues_once_it_is_resumed(node: Server, page: Page) -> None:
    prefix = page.cluster["prefix"]
    owner = new_id()

    def subscribe(client: sync.Client) -> None:
        client.subscription(f"answers-{prefix}").create(f"answer-jobs/{prefix}/*", lease_s=10)

    with sync.Client(node.url, token=tokens.mint(KEY, all="*", subject=owner)) as client:
        subscribe(client)
    with sync.Client(node.url, token=tokens.mint(KEY, all="*", allow=["admin"])) as admin:
        admin.revoke_tokens(owner)
        wait_until(lambda: admin.subscription(f"answers-{prefix}").read().status == "suspended", "it is still active")
        recover(page)
        assert re.search("cannot resume it|recovery worker failed", page.wait_for_errors()[0])
        page.set_script(page.answer("Done"))
        page.call("ask", "c", "Pay", user="ann")
        subscribe(admin)
        wait_for_end_of_jobs(admin, page)
    assert read_status(page) == "finished"


def test_outage_fails_neither_start_nor_close(open_page: OpenPage) -> None:
    address = f"{LOOPBACK}:{free_ports(1)[0]}"
    page = open_page(url=f"http://{address}", grpc=address, timeoutSeconds=0.1)
    recover(page)
    assert page.errors() != []


def test_rejects_invalid_settings_and_second_start(page: Page, open_page: OpenPage) -> None:
    with pytest.raises(RuntimeError, match="must be a positive integer, got 0"):
        recover(page, maxAttempts=0)
    with pytest.raises(RuntimeError, match="must be from 1 to 3600, got 0"):
        recover(page, retryDelaySeconds=0)
    with pytest.raises(RuntimeError, match="needs a prefix without"):
        recover(open_page(prefix="*"))
    recover(page)
    with pytest.raises(RuntimeError, match="already on"):
        recover(page)
