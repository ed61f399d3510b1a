"""The repository satisfies the rules in ``rules.py``, and each rule detects a violation."""

import pytest

from tests.lint import rules
from tests.lint.pure import CLIENT, CLUSTER, DECLARATIONS, PURE_DEFINITIONS, PURE_MODULES, PURE_PACKAGES
from tests.lint.rules import RULES, Rule, Source, sources


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_repository_has_no_violations(rule: Rule) -> None:
    violations = [f"{source.path}:{line}: {message}" for source in sources() for line, message in rule(source)]
    if violations:
        pytest.fail("\n".join([rule.__doc__ or "", *violations]), pytrace=False)


def test_all_names_listed_as_pure_exist() -> None:
    modules = {source.module: source for source in sources()}
    assert {*PURE_PACKAGES, *PURE_MODULES, *PURE_DEFINITIONS, *DECLARATIONS} - modules.keys() == set()
    for module, names in PURE_DEFINITIONS.items():
        assert set(names.split()) - modules[module].definitions.keys() == set(), module


RAFT = f"cluster/{CLUSTER}/raft/core.py"
PARTLY_PURE = f"client/{CLIENT}/cli/admin.py"
TEST = "tests/test_a.py"
NESTED = "def test_a():\n    async def main(): main\n"
JS_UNIT_TEST = "client/js/test/a.test.mjs"
SERVER = f"cluster/{CLUSTER}/api/a.py"
GENERATOR = "async def items():\n    with budget.hold(): yield\nasync def main():\n"
VIOLATIONS: list[tuple[Rule, str, str]] = [
    (rules.pure_code_does_no_io, PARTLY_PURE, "import os\ndef build_bundle(): helper()\ndef helper(): os.getpid()"),
    (rules.pure_code_does_no_io, RAFT, "import asyncio"),
    (rules.pure_code_does_no_io, RAFT, "from random import Random"),
    (rules.pure_code_does_no_io, RAFT, "import os.path"),
    (rules.pure_code_does_no_io, RAFT, "hash('a')"),
    (rules.pure_code_does_no_io, RAFT, "import datetime\ndatetime.datetime.now(datetime.UTC)"),
    (rules.pure_code_does_no_io, f"cluster/{CLUSTER}/storage/kv.py", "from .rocksdb.store import RocksKv"),
    (rules.pure_code_does_no_io, f"client/{CLIENT}/_internal/retry.py", "import time"),
    (rules.pure_code_has_no_global_state, RAFT, "SEEN = []"),
    (rules.pure_code_has_no_global_state, RAFT, "SEEN: dict[str, int] = {}"),
    (rules.pure_code_has_no_global_state, RAFT, "import itertools\nNEXT = itertools.count()"),
    (rules.pure_code_has_no_global_state, RAFT, "def f():\n    global x\n    x = 1"),
    (rules.pure_code_does_not_iterate_sets, RAFT, "for x in {1, 2}: pass"),
    (rules.pure_code_does_not_iterate_sets, RAFT, "x = [y for y in set(z)]"),
    (rules.pure_code_does_not_iterate_sets, RAFT, "x = list(a | frozenset(b))"),
    (rules.pure_code_does_not_iterate_sets, RAFT, "x = (*{1},)"),
    (rules.pure_code_does_not_iterate_sets, RAFT, "def f(voters: frozenset[str]):\n    for x in voters: pass"),
    (
        rules.pure_code_does_not_iterate_sets,
        RAFT,
        "class A:\n    def f(self):\n        self.a = set()\n        return tuple(self.a)",
    ),
    (rules.no_unfinished_work_markers, "README.md", "TO" + "DO: more"),
    (rules.no_machine_specific_paths, "README.md", "cd /" + "work/main"),
    (rules.no_machine_specific_paths, "helm/a.yaml", "path: '/" + "home/me'"),
    (rules.no_registry_hosts, "package-lock.json", '"res' + 'olved": "https://example/x.tgz"'),
    (rules.no_registry_hosts, "Makefile", "pip --index" + "-url x"),
    (rules.no_registry_hosts, "README.md", "https://pypi." + "org/project/x"),
    (rules.mocked_timers_have_no_connections, "tests/client/js/a.test.mjs", "t.mock.timers.enable();"),
    (rules.mocked_timers_have_no_connections, JS_UNIT_TEST, 'import net from "node:net";\nmock.timers.enable();'),
    (rules.pages_are_linked, "docs/" + "guides/unlinked.md", "# Title"),
    (rules.cited_docs_exist, RAFT, "# See docs/" + "design/missing.md."),
    (rules.cited_docs_exist, "helm/a.yaml", "runbook: docs/design/time.md" + "#missing"),
    (rules.nested_coroutines_are_used, TEST, NESTED),
    (rules.nested_coroutines_are_used, TEST, f"async {NESTED}    assert True"),
    (rules.coroutines_are_not_wrapped, TEST, f"{NESTED}    asyncio.run(main())"),
    (rules.coroutines_are_not_wrapped, TEST, f"{NESTED}    run_script(target, main)"),
    (rules.server_has_no_finalizers, SERVER, "class A:\n    def __del__(self): pass"),
    (rules.server_has_no_finalizers, SERVER, "import weakref\nweakref.finalize(page, release)"),
    (rules.server_has_no_finalizers, SERVER, "from weakref import ref\nref(page, release)"),
    (rules.server_closes_async_generators, SERVER, f"{GENERATOR}    async for _ in items(): pass"),
    (rules.server_closes_async_generators, SERVER, f"{GENERATOR}    a = items()\n    return [b async for b in a]"),
    (rules.server_isolates_blocking_calls, SERVER, "run = partial(asyncio.to_thread, job)"),
    (rules.server_isolates_blocking_calls, SERVER, "async def f(): await loop.getaddrinfo(host, port)"),
    (rules.server_isolates_blocking_calls, SERVER, "async def f(): return parse(path.read_bytes())"),
]


@pytest.mark.parametrize(("rule", "path", "text"), VIOLATIONS, ids=lambda value: getattr(value, "__name__", None))
def test_rule_detects_violation(rule: Rule, path: str, text: str) -> None:
    assert list(rule(Source(path, text))) != []


def test_every_rule_has_a_violation_and_a_docstring() -> None:
    assert {rule for rule, _, _ in VIOLATIONS} == set(RULES)
    assert all(rule.__doc__ for rule in RULES)


VALID = [
    (JS_UNIT_TEST, "mock.timers.enable();"),
    (JS_UNIT_TEST, 'import net from "node:net";'),
    (SERVER, "async def f(): await reads.run(lambda: path.read_bytes())"),
    (SERVER, f"{GENERATOR}    async with aclosing(items()) as a:\n        async for _ in a: pass"),
    (TEST, f"async {NESTED}    await main()"),
    (TEST, f"{NESTED}    simulate(main)\n    simulate(main)"),
    (RAFT, f"from {CLUSTER}.common.ids import Term\nfrom . import log\nfrom {CLUSTER}.raft.log import RaftLog"),
    (RAFT, "from collections.abc import Mapping\nA: Mapping[str, int] = {}\n__all__ = ['A']\nB = (1, *sorted({2}))"),
    (RAFT, "def f(a: frozenset[str]) -> int:\n    return len(a) + sum(1 for x in sorted(a | {''}) if x in a)"),
    (RAFT, "class A:\n    a: list[int] = []\n    def f(self):\n        a = []\n        return [b for b in a]"),
    (PARTLY_PURE, "import os\ndef build_bundle(): pass\ndef other(): os.getpid()"),
    (f"cluster/{CLUSTER}/common/clock.py", "import time"),
    ("README.md", "GET https://example.com/v1/home/ and ./wo" + "rk/x, mktemp XXXXXX"),
    ("Makefile", "# See docs/design/time.md, docs/design/storage.md#wal-switches and https://example.com/docs/a.md."),
]


def test_anchors_come_from_headings_outside_code_blocks() -> None:
    page = Source("page.md", "# Time and expiry\n\n```sh\n# comment\n```\n\n## The `auth-file` (TOML)\n")
    assert page.anchors == {"time-and-expiry", "the-auth-file-toml"}


@pytest.mark.parametrize(("path", "text"), VALID)
def test_valid_code_passes(path: str, text: str) -> None:
    assert [violation for rule in RULES for violation in rule(Source(path, text))] == []
