"""Changes of a chat's lifetime, with concurrent answers, concurrent changes and failed requests."""

import contextlib
import itertools
import json
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from tests.contract.harness import EXPIRING_PREFIX, Backend, Page, new_id
from tests.contract.streams import list_streams, request_stream
from tests.support.server_process import LOOPBACK, wait_until

pytestmark = pytest.mark.integration

HOUR_S = 3600
MARGIN_S = 60
Hook = Callable[[str, str], bytes | None]
"""A function that takes the method and the target of a request. It may return an HTTP response in place of the node."""


def rejection(status: int, code: str, message: str) -> bytes:
    body = json.dumps({"error": {"code": code, "message": message}})
    headers = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\nRetry-After: 60"
    return f"HTTP/1.1 {status} Rejected\r\n{headers}\r\n\r\n{body}".encode()


@contextlib.contextmanager
def intercepted(page: Page, hook: Hook) -> Iterator[Page]:
    """Yield a page whose backend reaches the node through a proxy that calls a hook before each request."""

    def copy_responses(node: socket.socket, backend: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := node.recv(65536):
                backend.sendall(data)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            address = (LOOPBACK, page.backend.node.ports["http"])
            with socket.create_connection(address) as node, contextlib.suppress(OSError):
                threading.Thread(target=copy_responses, args=(node, self.request), daemon=True).start()
                while data := self.request.recv(65536):
                    words = data.partition(b"\r\n")[0].decode(errors="replace").split(" ")
                    if words[-1] == "HTTP/1.1" and (response := hook(words[0], words[1])):
                        head_size = response.index(b"\r\n\r\n") + 4
                        self.request.sendall(response[:head_size] if words[0] == "HEAD" else response)
                    else:
                        node.sendall(data)
                node.shutdown(socket.SHUT_RDWR)

    class Proxy(socketserver.ThreadingTCPServer):
        daemon_threads = True
        request_queue_size = 64

    with Proxy((LOOPBACK, 0), Handler) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://{LOOPBACK}:{proxy.server_address[1]}"
        proxied = replace(page, cluster={"url": url, "grpc": url, "name": new_id()})
        try:
            yield proxied
        finally:
            proxied.call("close")
            proxy.shutdown()


def before_first(method: str, fragment: str, action: Callable[[], object]) -> Hook:
    """Return a hook that runs an action before the first request whose target contains a fragment."""
    actions = [action]

    def hook(request_method: str, target: str) -> None:
        if request_method == method and fragment in target and actions:
            actions.pop()()

    return hook


def log_path(page: Page) -> str:
    return "chats/c" if page.frontend == "ai-sdk" else "sessions/c"


def list_ttls(page: Page) -> dict[str, int | None]:
    """Return the TTL of the log as ``""``, and those of the streams under it by their names."""
    path = f"tenants/{page.tenant}/{log_path(page)}"
    streams = list_streams(page, path)
    return {stream["path"].removeprefix(path).removeprefix("/-/"): stream.get("ttlSeconds") for stream in streams}


def assert_lifetime(page: Page, ttl_s: int | None) -> None:
    ttls = list_ttls(page)
    assert ttls.pop("") == ttl_s
    assert set(ttls.values()) == {ttl_s and ttl_s + MARGIN_S}


def create_child(page: Page, name: str, ttl_s: int) -> None:
    headers = {"Stream-TTL": str(ttl_s), "Stream-Closed": "true"}
    request_stream(page, "PUT", f"{log_path(page)}/-/{name}", headers=headers)


def create_chat(page: Page, child_count: int = 1) -> None:
    """Create a chat with a TTL of one hour, and with empty streams in place of responses."""
    headers = {"Stream-TTL": str(HOUR_S), "Content-Type": "application/json"}
    request_stream(page, "PUT", log_path(page), headers=headers)
    for number in range(child_count):
        create_child(page, str(number), HOUR_S + MARGIN_S)


def ask(page: Page, text: str) -> None:
    page.complete("c", [*page.call("messages", "c"), page.question("Hi")], script=page.answer(text))


@contextlib.contextmanager
def answering(page: Page, text: str) -> Iterator[None]:
    """Keep an answer in flight. With either frontend, it has a stream under the chat."""
    gate = new_id()
    child_count = len(list_ttls(page).keys() - {""})
    finish_count = len(page.calls("onFinish"))
    page.start("c", [*page.call("messages", "c"), page.question("Hi")], script=page.answer(text, gate=gate))
    try:
        wait_until(lambda: len(list_ttls(page).keys() - {""}) > child_count, "the answer has no stream")
        yield
    finally:
        page.backend.open_gate(gate)
    assert page.wait_for("onFinish", finish_count + 1)[-1]["status"] == "finished"
    if page.frontend == "tanstack":
        wait_until(lambda: len(list_ttls(page).keys() - {""}) == child_count, "the answer's stream has remained")


def test_changes_chat_with_its_current_and_later_answers(page: Page) -> None:
    with answering(page, "first"):
        for ttl_s in (HOUR_S, 2 * HOUR_S, HOUR_S, None, HOUR_S):
            page.call("setLifetime", "c", ttl_s)
            assert_lifetime(page, ttl_s)
    with answering(page, "second"):
        assert_lifetime(page, HOUR_S)
        page.call("setLifetime", "c", None)
    with answering(page, "third"):
        assert_lifetime(page, None)
    history = page.request("GET", "/c").text
    assert all(text in history for text in ("first", "second", "third"))
    assert [chat["id"] for chat in page.call("listChats")] == ["c"]
    assert page.errors() == []


def test_changes_every_stream_of_long_chat_but_no_replay_and_no_other_chat(page: Page) -> None:
    create_chat(page, child_count=35)
    create_child(page, "replay-1", 600)
    request_stream(page, "PUT", f"{log_path(page)}2", headers={"Stream-TTL": "600"})
    page.call("setLifetime", "c", None)
    assert {name for name, ttl_s in list_ttls(page).items() if ttl_s} == {"replay-1", "2"}


def test_share_survives_changes_and_never_expires_before_chat(page: Page, backends: dict[str, Backend]) -> None:
    page = replace(page, login=EXPIRING_PREFIX + new_id())
    sharer = replace(page, backend=backends["typescript"])
    page.call("updateMessages", "c", [page.question("Hi")])
    share = sharer.request("POST", "/c/share", json={}).json()
    [marker] = list_ttls(page).keys() - {""}
    assert list_ttls(page) == {"": HOUR_S, marker: None}
    for ttl_s in (None, 2 * HOUR_S):
        request_stream(page, "PATCH", f"{log_path(page)}/-/{marker}", headers={"Stream-TTL": str(HOUR_S)})
        page.call("setLifetime", "c", ttl_s)
        assert list_ttls(page) == {"": ttl_s, marker: None}
    assert sharer.request("POST", "/c/share", json={}).json() == share
    assert "Hi" in replace(sharer, login=None).request("GET", f"/shared/{share['shareId']}").text


def test_rejects_invalid_ttl(page: Page) -> None:
    create_chat(page)
    for ttl_s in (0, -1, 1.5, "60", True, 10**9):
        with pytest.raises(RuntimeError, match="an integer from 1 to"):
            page.call("setLifetime", "c", ttl_s)
    assert_lifetime(page, HOUR_S)


def test_rejects_missing_chat_and_keeps_none_of_its_answers(page: Page) -> None:
    create_chat(page)
    expire = before_first("PATCH", "/-/", lambda: request_stream(page, "DELETE", log_path(page)))
    with intercepted(page, expire) as proxied:
        for _ in range(2):
            with pytest.raises(RuntimeError, match=r"does not exist|no stream"):
                proxied.call("setLifetime", "c", None)
            assert list_ttls(page) == {"0": HOUR_S + MARGIN_S}


def test_ignores_answer_that_expires_during_change(page: Page) -> None:
    create_chat(page, child_count=2)
    expire = before_first("PATCH", "/-/0", lambda: request_stream(page, "DELETE", f"{log_path(page)}/-/0"))
    with intercepted(page, expire) as proxied:
        proxied.call("setLifetime", "c", None)
    assert list_ttls(page) == {"": None, "1": None}


@pytest.mark.parametrize("ttl_s", [None, HOUR_S // 2])
def test_failed_change_never_lets_chat_outlive_answers_and_can_be_repeated(page: Page, ttl_s: int | None) -> None:
    create_chat(page, child_count=2)
    requests_left = 0
    lock = threading.Lock()

    def fail_rest(_method: str, _target: str) -> bytes | None:
        nonlocal requests_left
        with lock:
            requests_left -= 1
            return rejection(403, "forbidden", "injected") if requests_left < 0 else None

    with intercepted(page, fail_rest) as proxied:
        for request_count in itertools.count():
            requests_left = request_count
            try:
                proxied.call("setLifetime", "c", ttl_s)
            except RuntimeError:
                ttls = {name: ttl or float("inf") for name, ttl in list_ttls(page).items()}
                assert ttls[""] == min(ttls.values()), f"after {request_count} requests"
            else:
                break
            page.call("setLifetime", "c", ttl_s)
            assert_lifetime(page, ttl_s)
            page.call("setLifetime", "c", HOUR_S)
    assert requests_left == 0, "a failed request was not reported"


def test_answers_follow_last_of_concurrent_changes(page: Page) -> None:
    create_chat(page)
    patch_numbers = itertools.count(1)

    def keep_before_last_patch(method: str, _target: str) -> None:
        if method == "PATCH" and next(patch_numbers) == 3:
            page.call("setLifetime", "c", None)

    with intercepted(page, keep_before_last_patch) as proxied:
        proxied.call("setLifetime", "c", HOUR_S // 2)
    assert_lifetime(page, None)


@pytest.mark.parametrize("frontend", ["ai-sdk"])
class TestResponseStreams:
    """Only the AI SDK stores an answer outside the log."""

    def test_keeps_answer_that_is_stored_during_change(self, page: Page) -> None:
        create_chat(page)
        with intercepted(page, before_first("PATCH", "/-/0", lambda: ask(page, "Hello"))) as proxied:
            proxied.call("setLifetime", "c", None)
        assert len(list_ttls(page)) == 3
        assert_lifetime(page, None)

    @pytest.mark.parametrize("ttl_s", [None, HOUR_S // 2])
    def test_answer_follows_change_that_overtakes_its_creation(self, page: Page, ttl_s: int | None) -> None:
        create_chat(page, child_count=0)
        with intercepted(page, before_first("PUT", "/-/", lambda: page.call("setLifetime", "c", ttl_s))) as proxied:
            ask(proxied, "Hello")
        assert_lifetime(page, ttl_s)

    def test_default_ttl_of_prefix_spares_answers_of_kept_chat(self, page: Page) -> None:
        page = replace(page, login=EXPIRING_PREFIX + new_id())
        ask(page, "first")
        assert_lifetime(page, HOUR_S)
        page.call("setLifetime", "c", None)
        ask(page, "second")
        assert_lifetime(page, None)

    @pytest.mark.parametrize(
        ("refusal", "status"),
        [
            (rejection(400, "bad_request", "Stream-TTL is not supported on PATCH"), 200),
            (rejection(503, "upgrade_incomplete", "try again in an hour"), 200),
            (rejection(503, "unavailable", "no leader"), 503),
            (rejection(504, "outcome_unknown", "no quorum"), 503),
        ],
        ids=["earlier-release", "feature-level", "outage", "unknown-outcome"],
    )
    def test_answer_keeps_wrong_ttl_only_if_cluster_cannot_change_it(
        self, page: Page, refusal: bytes, status: int
    ) -> None:
        page = replace(page, login=EXPIRING_PREFIX + new_id())
        create_chat(page, child_count=0)
        page.call("setLifetime", "c", None)

        def refuse(method: str, target: str) -> bytes | None:
            return refusal if method == "PATCH" and "/-/" in target else None

        with intercepted(page, refuse) as proxied:
            assert proxied.send("c", [page.question("Hi")], script=page.answer("Hello")).status_code == status
        assert len(list_ttls(page)) == (2 if status == 200 else 1)
