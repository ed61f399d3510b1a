"""The behavior of clients in a forked child, which these tests imitate by changing the process ID.

``tests/e2e/process_models`` uses real forks and gevent.
"""

import os
import sys
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from durable_streams_client import Client, ClientClosedError, DurableStreamError, sync
from durable_streams_client._internal.processes import ProcessLocal
from durable_streams_client.admin import Admin
from durable_streams_client.errors import AdminError
from durable_streams_client.transport.grpc import process

URL = "http://127.0.0.1:1"
GRPC_TARGET = "127.0.0.1:1"


@pytest.fixture
def fork(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    def change_pid() -> None:
        child_pid = os.getpid() + 1
        monkeypatch.setattr(os, "getpid", lambda: child_pid)

    monkeypatch.setattr(process, "_owner_pid", None)
    return change_pid


def test_each_process_derives_its_value_from_its_parent(fork: Callable[[], None]) -> None:
    generation = ProcessLocal(0, lambda inherited: inherited + 1)
    fork()
    assert [generation.get(), generation.get()] == [1, 1]
    fork()
    assert generation.get() == 2


def test_child_replaces_loop_and_session_of_client_and_handles(fork: Callable[[], None]) -> None:
    client = sync.Client(URL)
    stream = client.stream("a")
    parent_loop = client.loop
    parent_session = client.inner.session
    fork()
    assert stream.loop is client.subscription("a").loop is client.loop is not parent_loop
    assert stream.inner._session is client.inner.session is not parent_session


def test_child_cannot_use_inherited_consumer_but_may_close_it(fork: Callable[[], None]) -> None:
    consumer = sync.Client(URL).stream("a").consume()
    fork()
    with consumer, pytest.raises(ClientClosedError, match="created in another process"):
        next(iter(consumer))


def test_closed_client_stays_closed_in_child(fork: Callable[[], None]) -> None:
    client = sync.Client(URL)
    client.close()
    fork()
    with pytest.raises(ClientClosedError, match="was closed"):
        client.stream("a").head()


def test_grpc_is_rejected_only_if_parent_has_used_it(fork: Callable[[], None]) -> None:
    client = sync.Client(GRPC_TARGET)
    fork()
    assert process.find_grpc_obstacle() is None
    process.prepare_grpc()
    fork()
    with client, pytest.raises(DurableStreamError, match=r"forked after .* HTTP URL"):
        client.stream("a").head()


async def test_grpc_is_rejected_under_gevent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched=lambda _: True))
    async with Client(GRPC_TARGET) as client:
        with pytest.raises(DurableStreamError, match=r"gevent .* HTTP URL"):
            await client.stream("a").head()
    with pytest.raises(AdminError, match="gevent"):
        await Admin([GRPC_TARGET], timeout_s=30).status()
