"""The rules of sharing, stops, timeouts and handlers, for ``Worker.run`` and ``runWorkerPool`` with real processes."""

import asyncio
import contextlib

import pytest

from tests.support.server_process import LOOPBACK

pytestmark = [pytest.mark.integration, pytest.mark.loop("asyncio", timeout_s=60)]


async def test_workers_hold_different_streams_of_shared_subscription(open_pools):
    async with open_pools as pools:
        await pools.subscribe("a", shared=True)
        await pools.submit("a/0", "a/1", "a/2", "a/3", "a/4")
        await pools.add_worker(2)
        await pools.add_worker(2)
        await pools.wait_until(lambda: len(pools.running) == 4)
        held = [sorted(worker.streams) for worker in (await pools.read("a")).workers]
        assert [len(streams) for streams in held] == [2, 2]
        assert sorted(held[0] + held[1]) == [f"{pools.prefix}a/{number}" for number in range(4)]

        await pools.finish_next()
        await pools.wait_until(lambda: "a/4" in pools.running)
        assert pools.starts[-1].generation > max(run.generation for run in pools.starts[:-1])


async def test_sharing_keeps_cursors_and_lets_another_worker_join(open_pools):
    async with open_pools as pools:
        await pools.subscribe("a")
        await pools.submit("a/0", "a/1", "a/2", "a/3")
        await pools.add_worker(1)
        await pools.finish_next()
        await pools.add_worker(1)
        await pools.wait_until(lambda: "a/1" in pools.running)
        await pools.client.subscription(f"{pools.prefix}a").share()
        await pools.finish_next()
        await pools.wait_until(lambda: len(pools.running) == 2)
        assert sorted(run.path for run in pools.starts) == ["a/0", "a/1", "a/2", "a/3"]


async def test_small_tenant_gets_slot_despite_backlog(open_pools):
    async with open_pools as pools:
        await pools.subscribe("a", pattern="*/*", shared=True)
        await pools.submit("a/big/0", "a/big/1", "a/big/2", "a/small/0")
        await pools.add_worker(2)
        await pools.wait_until(lambda: len(pools.running) == 2)
        assert set(pools.running) == {"a/big/0", "a/small/0"}


@contextlib.asynccontextmanager
async def running_older_server(port, upgraded):
    """Yield the URL of a proxy that hides the route of the exchange until an event is set."""

    async def forward(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                writer.write(data if upgraded.is_set() else data.replace(b"/exchange HTTP/", b"/unknown HTTP/"))

    async def serve(reader, writer):
        node_reader, node_writer = await asyncio.open_connection(LOOPBACK, port)
        await asyncio.gather(forward(reader, node_writer), forward(node_reader, writer))

    async with await asyncio.start_server(serve, LOOPBACK, 0) as proxy:
        yield f"http://{LOOPBACK}:{proxy.sockets[0].getsockname()[1]}/v1/stream/"


async def test_worker_waits_for_upgrade_of_server_without_counting_attempt(server, open_cluster_pools):
    upgraded = asyncio.Event()
    async with running_older_server(server.ports["http"], upgraded) as url, open_cluster_pools([url], [url]) as pools:
        await pools.subscribe("a")
        await pools.submit("a/0")
        await pools.add_worker(1, max_attempts=1)
        await pools.wait_until(lambda: any("upgrade" in event for event in pools.events))
        upgraded.set()
        await pools.wait_until(lambda: pools.running)
        assert pools.running["a/0"].attempt == 1


@pytest.mark.parametrize("shared", [False, True], ids=["unshared", "shared"])
async def test_drain_finishes_runs_and_starts_nothing(open_pools, shared):
    async with open_pools as pools:
        await pools.subscribe("a", shared=shared)
        await pools.submit("a/0", body=b"[1, 2]")
        await pools.submit("a/1")
        worker = await pools.add_worker(1, drain_s=600)
        await pools.wait_until(lambda: pools.running)
        await pools.stop(worker)
        pools.finish("a/0")
        await pools.wait_until(lambda: "stopped" in pools.events)
        assert len(pools.starts) == 1
        info = await pools.read("a")
        assert (info.holder, info.workers) == (None, ())
        assert (await pools.read_checkpoint("a/0")).processed == 1


@pytest.mark.parametrize("drain_s", [0, 0.2])
async def test_interrupted_run_goes_first_and_counts_no_failure(open_pools, drain_s):
    async with open_pools as pools:
        await pools.subscribe("a", shared=True)
        await pools.submit("a/z")
        worker = await pools.add_worker(1, drain_s=drain_s)
        await pools.wait_until(lambda: pools.running)
        await pools.submit("a/0")
        await pools.stop(worker)
        await pools.wait_until(lambda: "stopped" in pools.events)
        assert (await pools.read("a")).workers == ()
        await pools.add_worker(1)
        await pools.wait_until(lambda: pools.running)
        assert [(run.path, run.attempt) for run in pools.starts] == [("a/z", 1), ("a/z", 1)]


async def test_run_that_ends_at_its_timeout_has_failed(open_pools):
    async with open_pools as pools:
        await pools.subscribe("a")
        await pools.submit("a/0", body=b"[1, 2, 3]")
        await pools.add_worker(1, max_attempts=2, timeout_s=0.1)
        await pools.wait_until(lambda: len(pools.starts) >= 3)
        assert [run.attempt for run in pools.starts[:3]] == [1, 2, 1]
        assert (await pools.read_dead_letters("a/0"))[0]["error"] == "TimeoutError"


async def test_stream_waits_for_late_handler_and_counts_its_success(open_pools):
    async with open_pools as pools:
        await pools.subscribe("a")
        await pools.submit("a/0", body=b"[1, 2]")
        await pools.add_worker(2, handler="stubborn", timeout_s=0.1)
        await pools.wait_until(lambda: "late" in pools.events)
        await pools.finish_next()
        await pools.wait_until(lambda: pools.running)
        assert [run.attempt for run in pools.starts] == [1, 1]
        assert (await pools.read_checkpoint("a/0")).processed == 1


async def test_hung_handler_frees_its_slot_and_fails(open_pools):
    async with open_pools as pools:
        await pools.subscribe("a")
        await pools.submit("a/0", body=b"[1, 2]")
        await pools.add_worker(1, handler="stubborn", max_attempts=1, timeout_s=0.1, min_late_wait_s=0.5)
        await pools.wait_until(lambda: pools.running)
        del pools.running["a/0"]
        await pools.wait_until(lambda: pools.running)
        assert (await pools.read_dead_letters("a/0"))[0]["error"] == "TimeoutError"


async def test_stop_does_not_wait_a_minute_for_late_handler(open_pools):
    async with open_pools as pools:
        await pools.subscribe("a")
        await pools.submit("a/0")
        worker = await pools.add_worker(1, handler="stubborn", timeout_s=0.1, min_late_wait_s=600)
        await pools.wait_until(lambda: "late" in pools.events)
        await pools.stop(worker)
        await pools.wait_until(lambda: "stopped" in pools.events)
        info = await pools.read("a")
        assert info.holder is None
        assert "the handler had not ended" in info.last_error.message


async def test_cancellation_in_handler_fails_only_its_message(open_pools):
    async with open_pools as pools:
        await pools.subscribe("a")
        await pools.submit("a/0", "a/1")
        await pools.add_worker(2)
        await pools.wait_until(lambda: len(pools.running) == 2)
        pools.finish("a/0", command="cancel")
        await pools.wait_until(lambda: len(pools.starts) == 3)
        assert {path: run.attempt for path, run in pools.running.items()} == {"a/0": 2, "a/1": 1}


async def test_plain_function_processes_each_message_once(open_pools):
    async with open_pools as pools:
        await pools.subscribe("a")
        await pools.submit("a/0", "a/1")
        await pools.add_worker(1, handler="plain")
        await pools.wait_until(lambda: len(pools.starts) == 2)
        assert [run.path for run in pools.starts] == ["a/0", "a/1"]
        assert (await pools.read_checkpoint("a/0")).failures == 0


@pytest.mark.parametrize(("handler", "is_granted"), [("generator", False), ("wrapped_generator", True)])
async def test_generator_is_refused_and_loses_no_message(open_pools, handler, is_granted):
    async with open_pools as pools:
        await pools.subscribe("a")
        await pools.submit("a/0")
        await pools.add_worker(1, handler=handler)
        await pools.wait_until(lambda: "refused" in pools.events)
        info = await pools.read("a")
        (stream,) = info.streams
        assert (info.pending, info.holder, stream.checkpoint.failures) == (True, None, 0)
        assert bool(stream.checkpoint.checksum) == is_granted
