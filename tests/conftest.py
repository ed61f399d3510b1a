"""Options, fixtures and tier checks shared by all tests. ``tests/README.md`` describes the tiers."""

import fcntl
import functools
import gc
import inspect
import re
import signal
import subprocess
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import httpx
import hypothesis
import pytest
from hypothesis import strategies as st

from durable_streams_client.cli import main as cli_main
from tests.support.event_loops import on_new_loop
from tests.support.leaks import LeakChecker

ROOT = Path(__file__).parents[1]
NIGHTLY_TARGET = re.compile(r"^nightly-([\w-]+):.*\n(?:\t.*\n)*?\t.*\$\(NIGHTLY\)", re.MULTILINE)
SERVER_COMMAND = re.compile(r"durable.streams.* (serve|gateway|cluster up)( |$)|tests\.\S+ .*serve( |$)")
LATER_TIER_MODULE = re.compile(r"^pytestmark = .*mark\.(integration|slow|nightly)", re.MULTILINE)
HYPOTHESIS_EXAMPLES_PER_SEED = 5

# The thresholds of a production node. With the defaults, garbage collection takes a tenth of the tests' time.
gc.set_threshold(10_000, 20, 50)
# The default timeout of httpx, 5 seconds, is too short for a shared machine that stalls occasionally.
for _phase in ("connect", "read", "write", "pool"):
    setattr(httpx._config.DEFAULT_TIMEOUT_CONFIG, _phase, 60.0)


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("durable streams")
    group.addoption("--unit", action="store_true", help="run only the unit tests; replaces -m")
    group.addoption("--rewrite", action="store_true", help="overwrite expected output in testdata/ and golden files")
    group.addoption("--seed", type=int, help="run seeded tests with this seed only, to replay a failure")
    group.addoption("--seeds", type=int, default=20, help="run seeded tests with this many seeds (default %(default)s)")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--unit"):
        config.option.markexpr = "not (integration or slow or nightly)"
    max_examples = HYPOTHESIS_EXAMPLES_PER_SEED * config.getoption("--seeds")
    hypothesis.settings.register_profile("shared-machine", deadline=None, derandomize=True, max_examples=max_examples)
    hypothesis.settings.load_profile("shared-machine")
    # Let child processes receive SIGINT. A shell ignores it for a background job, and children inherit that.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # The same applies to SIGHUP under nohup. Children do not inherit a handler.
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """With ``--unit``, omit the modules of later tiers. pytest would import them before it deselects their tests."""
    if not config.getoption("--unit") or not collection_path.match("test_*.py"):
        return None
    if LATER_TIER_MODULE.search(collection_path.read_text()):
        return True
    return None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let one worker at a time import a test module, so that the others find its bytecode in the cache.

    The workers collect the modules in the same order. In a fresh clone, each of them would compile every module.
    """
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run each test that has a ``seed`` argument once per seed."""
    if "seed" in metafunc.fixturenames:
        one = metafunc.config.getoption("--seed")
        count = metafunc.config.getoption("--seeds")
        seeds = range(count) if one is None else [one]
        metafunc.parametrize("seed", seeds, ids=[f"seed={number}" for number in seeds])


def pytest_itemcollected(item: pytest.Function) -> None:
    """Mark the tests whose amount of random input depends on ``--seeds``."""
    if {"seed", "seed_count"}.intersection(item.fixturenames) or hypothesis.is_hypothesis_test(item.obj):
        item.add_marker("randomized")


@pytest.hookimpl(tryfirst=True)  # Before `-m` deselects anything.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Reject a nightly marker whose part no Makefile target selects, because its test would never run."""
    parts = NIGHTLY_TARGET.findall((ROOT / "Makefile").read_text())
    for item in items:
        for marker in item.iter_markers("nightly"):
            if marker.kwargs.get("part") not in parts:
                raise pytest.UsageError(f"{item.nodeid}: nightly(part=...) must name one of: {', '.join(parts)}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Fail a test that starts a server process, itself or in a fixture, unless it is marked accordingly."""
    if item.get_closest_marker("integration") or item.get_closest_marker("nightly"):
        return (yield)
    start = subprocess.Popen.__init__

    def start_unless_server(process: subprocess.Popen[Any], args: Any, *rest: Any, **options: Any) -> None:
        command = " ".join(map(str, args)) if isinstance(args, list | tuple) else str(args)
        if SERVER_COMMAND.search(command):
            pytest.fail(f"unit tests must not start a server: add @pytest.mark.integration (command: {command})")
        start(process, args, *rest, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess.Popen, "__init__", start_unless_server)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    """Run an ``async def`` test on the event loop that its closest ``loop`` marker describes, and check for leaks."""
    marker = pyfuncitem.get_closest_marker("loop", pytest.mark.loop.mark)
    # Hypothesis calls its inner test once per example, so each example gets a new loop.
    hypothesis_handle = getattr(pyfuncitem.obj, "hypothesis", None)
    owner, name = (hypothesis_handle, "inner_test") if hypothesis_handle else (pyfuncitem, "obj")
    with pytest.MonkeyPatch.context() as patch:
        if inspect.iscoroutinefunction(test := getattr(owner, name)):
            if pyfuncitem.get_closest_marker("leaves_work_unfinished") is None:
                test = LeakChecker(patch).wrap(test)
            patch.setattr(owner, name, on_new_loop(test, *marker.args, **marker.kwargs))
        return (yield)


@pytest.fixture(autouse=True, scope="session")
def initialize_hypothesis() -> None:
    """Let Hypothesis create its random number generator before ``freeze_long_lived_objects`` first runs.

    Hypothesis warns if ``gc.get_referrers`` finds no owner of the new generator. That function omits frozen objects.
    """
    hypothesis.find(st.none(), lambda _: True)


@pytest.fixture(autouse=True, scope="module")
def freeze_long_lived_objects() -> None:
    """Exempt imported modules and the caches of earlier tests from garbage collection, which many tests trigger."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="session")
def cache_entry_points() -> Iterator[None]:
    """Scan the installed packages for commands once, instead of in every test that runs the command line."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cli_main, "entry_points", functools.cache(cli_main.entry_points))
        yield


@pytest.fixture
def seed_count(request: pytest.FixtureRequest) -> int:
    """Return the value of ``--seeds``, for a test that loops over random inputs itself."""
    return int(request.config.getoption("--seeds"))


@pytest.fixture
def rewrite(request: pytest.FixtureRequest) -> bool:
    """Return whether to overwrite expected output instead of comparing with it."""
    return bool(request.config.getoption("--rewrite"))


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """Yield pytest's temporary directory, which may be on tmpfs, or one in the checkout for ``real_disk`` tests."""
    if request.node.get_closest_marker("real_disk") is None:
        yield tmp_path
        return
    parent = ROOT / ".cache" / "tmp"
    parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=parent) as folder:
        yield Path(folder)
