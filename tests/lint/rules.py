"""Determinism and repository hygiene rules that neither ruff nor import-linter can express.

A rule is a function that yields the violations in one file; its docstring says how to fix them. ``test_rules.py`` runs
every rule over every tracked file. The import contracts are in ``pyproject.toml``.
"""

import ast
import copy
import posixpath
import re
import subprocess
from collections.abc import Callable, Iterable, Iterator
from functools import cache, cached_property
from pathlib import Path

from tests.lint.pure import CLIENT, CLUSTER, COMMON, DECLARATIONS, PROTO, PURE_DEFINITIONS, PURE_MODULES, PURE_PACKAGES

ROOT = Path(__file__).resolve().parents[2]
SOURCE_ROOTS = {CLUSTER: "cluster", CLIENT: "client", COMMON: "proto", PROTO: "proto"}

IMPURE_LIBRARY = re.compile(
    "asyncio|concurrent|grpc|http|logging|multiprocessing|os|random|secrets|select|selectors|shutil|signal|socket"
    "|subprocess|tempfile|threading|time|uuid"
)
IMPURE_CALL = re.compile(r"open|input|hash|breakpoint|(.*\.)?(datetime|date)\.(now|utcnow|today)")

# Spelled so that this file does not match its own patterns.
WORK_MARKERS = re.compile(r"\b(TO[D]O|FIX[M]E|X[X]X|HA[C]K)\b")
MACHINE_PATH = re.compile(r"(?<![\w.])/(work|root|home)/")
REGISTRY = re.compile(
    r"pypi\.(?:org|python)|pythonhosted\.(?:org)|npmjs\.(?:org|com)|yarnpkg\.(?:com)|(?:deb|security)\.debian\.(?:org)"
    r"|crates\.(?:io)|proxy\.golang\.(?:org)|\"(?:resolved)\": *\"https?:|(?:index)-url|--(?:registry)\b"
)

# A path from the repository root, with an optional anchor. The end of a URL or of a longer path does not match.
DOC_CITATION = re.compile(r"(?<![\w/-])(docs/[\w/.-]+\.md)\b(?:#([\w-]+))?")
CODE_FENCE = re.compile(r"^(`{3,}).*?^\1", re.MULTILINE | re.DOTALL)
HEADING = re.compile(r"^#+ (.+)", re.MULTILINE)

MOCK_TIMERS = re.compile(r"\bmock\.timers\b")
NETWORK_MODULE = re.compile(r'"(node:(dgram|http|http2|https|net|tls)|undici)"')


def is_pure_module(module: str) -> bool:
    return module in PURE_MODULES or any(f"{module}.".startswith(f"{package}.") for package in PURE_PACKAGES)


class Source:
    """A tracked text file."""

    def __init__(self, path: str, text: str) -> None:
        self.path = path
        self.text = text

    @cached_property
    def module(self) -> str:
        """The module name, or an empty string if the file is not part of a shipped package."""
        parts = self.path.removesuffix(".py").split("/")
        if not self.path.endswith(".py") or SOURCE_ROOTS.get(parts[1]) != parts[0]:
            return ""
        return ".".join(parts[1:-1] if parts[-1] == "__init__" else parts[1:])

    @cached_property
    def anchors(self) -> frozenset[str]:
        """The anchors that GitHub generates for the headings of a Markdown file."""
        headings = HEADING.findall(CODE_FENCE.sub("", self.text))
        return frozenset(re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings)

    @cached_property
    def statements(self) -> list[ast.stmt]:
        return ast.parse(self.text, self.path).body

    @cached_property
    def definitions(self) -> dict[str, ast.stmt]:
        """The top-level classes, functions and variables, by name."""
        definitions: dict[str, ast.stmt] = {}
        for node in self.statements:
            if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                definitions[node.name] = node
            elif isinstance(node, ast.Assign | ast.AnnAssign):
                definitions[last_name(node.targets[0] if isinstance(node, ast.Assign) else node.target)] = node
        return definitions

    @cached_property
    def pure_statements(self) -> list[ast.stmt]:
        """The whole of a pure module; otherwise the pure definitions, with the definitions and imports they use."""
        if is_pure_module(self.module):
            return self.statements
        if self.module not in PURE_DEFINITIONS:
            return []
        statements: list[ast.stmt] = []
        used = PURE_DEFINITIONS[self.module].split()
        for name in used:  # The list grows during the loop.
            if (node := self.definitions.get(name)) is not None and node not in statements:
                statements.append(node)
                names = [item for item in ast.walk(node) if isinstance(item, ast.Name)]
                local = {item.id for item in names if isinstance(item.ctx, ast.Store)}
                used += [item.id for item in names if item.id not in local]
        for node in self.statements:
            if isinstance(node, ast.Import | ast.ImportFrom):
                narrowed = copy.copy(node)
                narrowed.names = [item for item in node.names if (item.asname or item.name.partition(".")[0]) in used]
                statements.append(narrowed)
        return statements

    @cached_property
    def pure_nodes(self) -> list[ast.AST]:
        return [node for statement in self.pure_statements for node in ast.walk(statement)]

    def pure_imports(self) -> Iterator[tuple[int, str]]:
        """Yield the line and full name of each import in pure code (``from a import b`` is ``a.b``)."""
        for node in self.pure_nodes:
            if isinstance(node, ast.Import):
                yield from ((node.lineno, alias.name) for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                package = self.module.split(".")
                package = package[: len(package) - node.level + self.path.endswith("__init__.py")]
                base = ".".join([*(package if node.level else ()), *([node.module] if node.module else ())])
                yield from ((node.lineno, f"{base}.{alias.name}") for alias in node.names)


Finding = tuple[int, str]
Rule = Callable[[Source], Iterator[Finding]]


def pure_code_does_no_io(source: Source) -> Iterator[Finding]:
    """Pure code takes time, randomness and bytes as arguments, and returns effects for its caller to perform."""
    for line, name in source.pure_imports():
        root = name.partition(".")[0]
        if IMPURE_LIBRARY.fullmatch(root) or (root in SOURCE_ROOTS and not is_pure_import(name)):
            yield line, f"pure code imports {name}"
    for node in source.pure_nodes:
        if isinstance(node, ast.Call) and IMPURE_CALL.fullmatch(ast.unparse(node.func)):
            yield node.lineno, f"pure code calls {ast.unparse(node.func)}()"


def is_pure_import(name: str) -> bool:
    parent, _, attribute = name.rpartition(".")
    return attribute in PURE_DEFINITIONS.get(parent, "").split() or any(
        is_pure_module(module) or module in DECLARATIONS or module.endswith("_pb2") for module in (name, parent)
    )


def pure_code_has_no_global_state(source: Source) -> Iterator[Finding]:
    """Module-level containers are constants: a tuple, a frozenset, or annotated as Mapping or Sequence."""
    for node in source.pure_nodes:
        if isinstance(node, ast.Global):
            yield node.lineno, f"global {', '.join(node.names)}"
    for node in source.pure_statements:
        value = node.value if isinstance(node, ast.Assign | ast.AnnAssign) else None
        constant = isinstance(node, ast.AnnAssign) and re.search(
            r"\b(Mapping|Sequence|Collection|Iterable|Set)\b", ast.unparse(node.annotation)
        )
        named_all = isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__"
        if value is not None and not constant and not named_all and is_mutable(value):
            yield node.lineno, ast.unparse(node)[:100]


MUTABLE = re.compile(r"(.*\.)?(list|dict|set|bytearray|deque|defaultdict|Counter|OrderedDict|count|cycle|iter)")
DISPLAYS = (ast.List, ast.Dict, ast.Set, ast.ListComp, ast.DictComp, ast.SetComp, ast.GeneratorExp)


def is_mutable(value: ast.expr) -> bool:
    return isinstance(value, DISPLAYS) or (
        isinstance(value, ast.Call) and bool(MUTABLE.fullmatch(ast.unparse(value.func)))
    )


def pure_code_does_not_iterate_sets(source: Source) -> Iterator[Finding]:
    """A set's order differs from process to process, and replicas must agree: use a dict, a tuple, or sorted()."""
    local_names = classify_names(source.pure_nodes)
    attribute_names = set_attributes()
    names = frozenset(name for name in local_names.keys() | attribute_names if local_names.get(name, True))
    for node in source.pure_nodes:
        iterables: list[ast.expr] = []
        if isinstance(node, ast.For | ast.AsyncFor):
            iterables = [node.iter]
        elif isinstance(node, ast.ListComp | ast.DictComp | ast.GeneratorExp):
            iterables = [part.iter for part in node.generators]
        elif isinstance(node, ast.Starred | ast.YieldFrom):
            iterables = [node.value]
        elif isinstance(node, ast.Call) and ORDERED.fullmatch(last_name(node.func)):
            iterables = node.args
        yield from ((iterable.lineno, ast.unparse(iterable)[:100]) for iterable in iterables if is_set(iterable, names))


ORDERED = re.compile("list|tuple|iter|enumerate|zip|map|filter|join|extend|dict|fromkeys|chain|deque")


def last_name(node: ast.expr) -> str:
    return node.id if isinstance(node, ast.Name) else node.attr if isinstance(node, ast.Attribute) else ""


def is_set(node: ast.expr, names: frozenset[str] = frozenset()) -> bool:
    """Return whether the expression builds a set or refers to one of ``names``."""
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.BitOr | ast.BitAnd | ast.Sub | ast.BitXor):
        return is_set(node.left, names) or is_set(node.right, names)
    if isinstance(node, ast.Call):
        return last_name(node.func) in {"set", "frozenset", "symmetric_difference"} | names
    return isinstance(node, ast.Set | ast.SetComp) or last_name(node) in names


def classify_names(nodes: Iterable[ast.AST]) -> dict[str, bool]:
    """Map each annotated or assigned name to whether all of its bindings are sets."""
    is_set_by_name: dict[str, bool] = {}
    for node in nodes:
        pairs: list[tuple[str, bool]] = []
        if isinstance(node, ast.AnnAssign):
            pairs = [(last_name(node.target), is_set_annotation(node.annotation))]
        elif isinstance(node, ast.arg):
            pairs = [(node.arg, is_set_annotation(node.annotation))]
        elif isinstance(node, ast.FunctionDef):
            pairs = [(node.name, is_set_annotation(node.returns))]
        elif isinstance(node, ast.Assign):
            pairs = [(last_name(target), is_set(node.value)) for target in node.targets]
        for name, holds_set in pairs:
            is_set_by_name[name] = holds_set and is_set_by_name.get(name, True)
    is_set_by_name.pop("", None)
    return is_set_by_name


def is_set_annotation(annotation: ast.expr | None) -> bool:
    return annotation is not None and bool(
        re.match(r"(Final\[)?(set|frozenset|AbstractSet|Set)\b", ast.unparse(annotation))
    )


@cache
def set_attributes() -> frozenset[str]:
    """Return the attributes and methods of pure classes that are declared as sets."""
    classes = [node for source in sources() for node in source.pure_nodes if isinstance(node, ast.ClassDef)]
    is_set_by_name = classify_names(statement for cls in classes for statement in cls.body)
    return frozenset(name for name, holds_set in is_set_by_name.items() if holds_set)


def matching_lines(source: Source, pattern: re.Pattern[str]) -> Iterator[Finding]:
    for number, line in enumerate(source.text.split("\n"), 1) if pattern.search(source.text) else ():
        if pattern.search(line):
            yield number, line.strip()[:120]


def no_unfinished_work_markers(source: Source) -> Iterator[Finding]:
    """Finish the work, or record it in an issue or in the README's list of limitations."""
    yield from matching_lines(source, WORK_MARKERS)


def no_machine_specific_paths(source: Source) -> Iterator[Finding]:
    """Use a path relative to the repository, or take the path as an argument."""
    yield from matching_lines(source, MACHINE_PATH)


def no_registry_hosts(source: Source) -> Iterator[Finding]:
    """Name packages and versions only. The registry is part of each machine's configuration."""
    yield from matching_lines(source, REGISTRY)


def mocked_timers_have_no_connections(source: Source) -> Iterator[Finding]:
    """Mock timers only in client/js/test, in a file that uses a fake ``fetch`` and opens no socket.

    Connections create and clear timers at any time. The mock cannot clear a real timer, so the process may never exit.
    """
    if not source.path.endswith((".js", ".mjs")):
        return
    if not source.path.startswith("client/js/test/") or NETWORK_MODULE.search(source.text):
        yield from matching_lines(source, MOCK_TIMERS)


def cited_docs_exist(source: Source) -> Iterator[Finding]:
    """Cite a page under docs/ by its current path and heading. ``make docs`` checks the links between pages."""
    if source.path.endswith(".md"):
        return
    for citation in DOC_CITATION.finditer(source.text):
        path, anchor = citation.groups()
        page = next((other for other in sources() if other.path == path), None)
        if page is None or (anchor and anchor not in page.anchors):
            yield source.text.count("\n", 0, citation.start()) + 1, f"{citation[0]} does not exist"


@cache
def _linked_pages() -> frozenset[str]:
    return frozenset(
        path
        for page in sources()
        if page.path.startswith("docs/")
        for link in re.findall(r"\]\(([\w./-]+\.md)", page.text)
        if (path := posixpath.normpath(posixpath.join(posixpath.dirname(page.path), link))) != page.path
    )


def pages_are_linked(source: Source) -> Iterator[Finding]:
    """Link each page under docs/ from another page, so that readers find it without the navigation."""
    is_page = source.path.startswith("docs/") and source.path.endswith(".md")
    if is_page and source.path not in {"docs/index.md", *_linked_pages()}:
        yield 1, "no other page links to this one"


Function = ast.FunctionDef | ast.AsyncFunctionDef


def _functions_in_tests(source: Source) -> Iterator[Function]:
    """Yield the top-level functions and the methods of a file under ``tests/`` that may have nested coroutines."""
    if not (source.path.startswith("tests/") and source.path.endswith(".py") and "    async def " in source.text):
        return
    for statement in source.statements:
        for function in statement.body if isinstance(statement, ast.ClassDef) else [statement]:
            if isinstance(function, Function):
                yield function


def _names_in(*nodes: ast.AST) -> set[str]:
    return {name.id for node in nodes for name in ast.walk(node) if isinstance(name, ast.Name)}


def nested_coroutines_are_used(source: Source) -> Iterator[Finding]:
    """A nested coroutine that nothing refers to never runs, and neither do its assertions. Call it or remove it."""
    for function in _functions_in_tests(source):
        for node in function.body:
            # A decorator may register the function, for example as a route.
            if not isinstance(node, ast.AsyncFunctionDef) or node.decorator_list:
                continue
            if node.name not in _names_in(*(other for other in function.body if other is not node)):
                yield node.lineno, f"{function.name} never uses {node.name}"


def coroutines_are_not_wrapped(source: Source) -> Iterator[Finding]:
    """Write the test as ``async def``, and select its event loop with the ``loop`` marker. See tests/README.md."""
    if source.path.startswith("tests/simulation/"):
        return  # The simulator creates and inspects its own loop.
    for function in _functions_in_tests(source):
        coroutines = {node.name for node in function.body if isinstance(node, ast.AsyncFunctionDef)}
        if not (isinstance(function, ast.FunctionDef) and function.name.startswith("test_") and coroutines):
            continue
        *earlier, last = function.body
        # A test that runs an earlier coroutine needs more than one loop.
        if _names_in(*(node for node in earlier if not isinstance(node, Function))) & coroutines:
            continue
        match last:
            case ast.Expr(ast.Call(ast.Name() | ast.Attribute(ast.Name()))) if _names_in(last) & coroutines:
                yield last.lineno, f"{function.name} ends by running a nested coroutine"


def _server_nodes(source: Source, keyword: str) -> list[ast.AST]:
    """Return the syntax nodes of a server module, or none if its text does not match ``keyword``."""
    if not (source.module.startswith(CLUSTER) and re.search(keyword, source.text)):
        return []
    return [node for statement in source.statements for node in ast.walk(statement)]


def server_has_no_finalizers(source: Source) -> Iterator[Finding]:
    """Release the resource explicitly, for example in a ``with`` block. A reference cycle can delay a finalizer."""
    for node in _server_nodes(source, "__del__|weakref"):
        if isinstance(node, Function) and node.name == "__del__":
            yield node.lineno, "__del__"
        elif isinstance(node, ast.Call):
            name = last_name(node.func)
            has_callback = name in ("ref", "proxy", "WeakMethod") and len(node.args) + len(node.keywords) > 1
            if name == "finalize" or has_callback:
                yield node.lineno, ast.unparse(node)[:100]


def _generators_with_cleanup(source: Source) -> Iterator[str]:
    """Yield the names of the async generators that yield inside ``with`` or ``try``-``finally``."""
    for function in _server_nodes(source, "yield"):
        if not isinstance(function, ast.AsyncFunctionDef):
            continue
        for block in ast.walk(function):
            has_cleanup = isinstance(block, ast.With | ast.AsyncWith) or getattr(block, "finalbody", None)
            if has_cleanup and any(isinstance(node, ast.Yield) for node in ast.walk(block)):
                yield function.name


@cache
def _all_generators_with_cleanup() -> frozenset[str]:
    return frozenset(name for source in sources() for name in _generators_with_cleanup(source))


def server_closes_async_generators(source: Source) -> Iterator[Finding]:
    """Wrap the generator in ``contextlib.aclosing``. Otherwise its cleanup waits for the garbage collector."""
    nodes = _server_nodes(source, "async for")
    if not nodes:
        return
    names = _all_generators_with_cleanup() | set(_generators_with_cleanup(source))
    for function in nodes:
        if not isinstance(function, ast.AsyncFunctionDef):
            continue
        body = list(ast.walk(function))
        assigned = {last_name(node.targets[0]): node.value for node in body if isinstance(node, ast.Assign)}
        for loop in body:
            if isinstance(loop, ast.AsyncFor) or (isinstance(loop, ast.comprehension) and loop.is_async):
                iterable = assigned.get(loop.iter.id) if isinstance(loop.iter, ast.Name) else loop.iter
                if isinstance(iterable, ast.Call) and last_name(iterable.func) in names:
                    yield iterable.lineno, ast.unparse(iterable)[:100]


SHARED_POOL = re.compile("to_thread|run_in_executor|ThreadPoolExecutor|getaddrinfo|getnameinfo|gethostby.*|getfqdn")
BLOCKING_CALL = re.compile(
    r"open(_atomic)?|urlopen|shutil\.\w+|subprocess\.\w+|os\.(f?stat(vfs)?|f(data)?sync|listdir|replace)|write_file_atomic"
    r"|.*\.((read|write)_(text|bytes)|r?glob|iterdir|mkdir|load_cert_chain)"
)


def server_isolates_blocking_calls(source: Source) -> Iterator[Finding]:
    """Use ``BlockingRunner`` for I/O, ``compute`` for computation, and ``dns.resolve`` for host names.

    A call that hangs must block neither the event loop nor a thread pool that other work shares.
    """
    if source.module in (f"{CLUSTER}.common.threads", f"{CLUSTER}.common.dns"):
        return
    for node in _server_nodes(source, SHARED_POOL.pattern):
        if isinstance(node, ast.Name | ast.Attribute) and SHARED_POOL.fullmatch(last_name(node)):
            yield node.lineno, ast.unparse(node)[:100]
    for function in _server_nodes(source, "async def"):
        if isinstance(function, ast.AsyncFunctionDef):
            for call in _direct_calls(function):
                if BLOCKING_CALL.fullmatch(ast.unparse(call.func)):
                    yield call.lineno, ast.unparse(call)[:100]


def _direct_calls(parent: ast.AST) -> Iterator[ast.Call]:
    """Yield the calls below a node, except those in nested functions."""
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.Call):
            yield node
        if not isinstance(node, Function | ast.Lambda):
            yield from _direct_calls(node)


RULES: tuple[Rule, ...] = (
    pure_code_does_no_io,
    pure_code_has_no_global_state,
    pure_code_does_not_iterate_sets,
    no_unfinished_work_markers,
    no_machine_specific_paths,
    no_registry_hosts,
    mocked_timers_have_no_connections,
    cited_docs_exist,
    pages_are_linked,
    nested_coroutines_are_used,
    coroutines_are_not_wrapped,
    server_has_no_finalizers,
    server_closes_async_generators,
    server_isolates_blocking_calls,
)


@cache
def sources() -> list[Source]:
    """Return every text file that git tracks or would track."""
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z"],
        cwd=ROOT, capture_output=True, text=True, check=True,
    )  # fmt: skip
    paths = frozenset(path for path in listed.stdout.split("\0") if (ROOT / path).is_file())
    files = []
    for path in sorted(paths):
        data = (ROOT / path).read_bytes()
        if b"\0" not in data:
            files.append(Source(path, data.decode(errors="replace")))
    return files
