"""The blocks of the pages in ``sdk/``: the signatures and docstrings of the public Python API.

Griffe reads the source without importing it, so generation does not load the SDK's optional dependencies.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cache

import griffe

from tools.docs.reference.catalog import Catalog
from tools.docs.reference.docstrings import (
    format_attribute,
    format_docstring,
    format_function,
    format_list,
    format_signature,
)
from tools.docs.reference.markdown import code, join, link_to, series, wrap
from tools.docs.reference.source import ROOT

_SDK = "durable_streams_client"
_EMBEDDED = "embedded"
PAGES: Mapping[str, Mapping[str, Sequence[str]]] = {
    "admin": {
        "api": [
            f"{_SDK}.admin",
            f"{_SDK}.admin.client.Checkpoint",
            f"{_SDK}.admin.client.Checkpoints",
            f"{_SDK}.admin.client.Diagnostics",
        ]
    },
    "ai": {"api": [f"{_SDK}.ai"]},
    "asyncio": {"api": [_SDK, *(f"{_SDK}.types.{name}" for name in ("Backlog", "LinkedStream", "PendingStream"))]},
    "embedded": {"api": [f"{_EMBEDDED}.EmbeddedNode"]},
    "errors": {"api": [f"{_SDK}.errors"]},
    "integrations": {
        "api": [
            f"{_SDK}.integrations.langgraph.DurableStreamsSaver",
            f"{_SDK}.integrations.langgraph.DataSerializer",
            f"{_SDK}.integrations.mcp.DurableStreamsEventStore",
            f"{_SDK}.integrations.openai_agents.DurableStreamsSession",
        ]
    },
    "postgres": {"api": [f"{_SDK}.postgres"]},
    "state": {"api": [f"{_SDK}.state", f"{_SDK}.state.rows.Watch"], "blocking": [f"{_SDK}.state.sync"]},
    "sync": {"api": [f"{_SDK}.sync"]},
    "testing": {"api": [f"{_SDK}.testing"]},
    "tokens": {"api": [f"{_SDK}.tokens"]},
    "webhooks": {"api": [f"{_SDK}.subscriptions.webhooks"]},
    "yjs": {"api": [f"{_SDK}.yjs"]},
}
"""The modules and classes that each block describes, by page and block name."""

_BLOCKING_MODULES = {f"{_SDK}.sync": (_SDK, "asyncio.md"), f"{_SDK}.state.sync": (f"{_SDK}.state", "")}
"""For each blocking module, the asyncio module that it follows and the page of that module, if it is another one."""
_WRAPPER_MEMBERS = {"inner", "loop"}
"""The internal attributes of every blocking class."""

_STATED_ONCE = {
    "ai": ("- `chat_id`: The chat ID.", "- `tenant`: The owner of the chat."),
    "asyncio": (
        "- `timeout_s`: How long to retry, in seconds. Defaults to the client's timeout.",
        "- `UnavailableError`: The cluster was unreachable or had no leader until the timeout expired.",
    ),
}
"""The list items that a page omits, because its introduction states them for all methods."""
_EMPTY_LIST = re.compile(r"^\*\*\w+:\*\*\n\n(?!- )\n?", re.MULTILINE)
_PARAMETER_ITEM = re.compile(r"^- (`[a-z_]+`): .*(?:\n    .*)*", re.MULTILINE)
_MIN_SHARED_WORDS = 40
"""The total length from which descriptions of parameters become a link, if an earlier section has the same ones."""


def blocks(page: str) -> dict[str, str]:
    """Return the generated blocks of one page by name."""
    modules = _load_modules()
    described = Catalog[str]()
    texts = {}
    for name, paths in PAGES[page].items():
        text = join(part for path in paths for part in _describe(_resolve(modules[path]), described))
        lines = [line for line in text.split("\n") if line not in _STATED_ONCE.get(page, ())]
        texts[name] = _EMPTY_LIST.sub("", "\n".join(lines))
    return texts


@cache
def _load_modules() -> griffe.ModulesCollection:
    loader = griffe.GriffeLoader(search_paths=[ROOT / "client", ROOT / "proto"], allow_inspection=False)
    loader.load("durable_streams_proto")
    loader.load(_SDK)
    modules = loader.modules_collection
    # Parsing the whole server for one class would take several times as long as everything else.
    path = ROOT / "cluster" / "durable_streams_cluster" / "server" / "embedded.py"
    modules[_EMBEDDED] = griffe.visit(_EMBEDDED, path, path.read_text(encoding="utf-8"), modules_collection=modules)
    return modules


def _resolve(member: griffe.Object | griffe.Alias) -> griffe.Object:
    return member.final_target if isinstance(member, griffe.Alias) else member


def _describe(item: griffe.Object, described: Catalog[str]) -> Iterator[str]:
    if isinstance(item, griffe.Module):
        yield from _describe_module(item, described)
        return
    yield f"## {code(item.name)}"
    if isinstance(item, griffe.Class):
        yield from _describe_class(item, described)
    elif isinstance(item, griffe.Function):
        yield format_function(item)
        yield format_docstring(item)
    elif isinstance(item, griffe.Attribute):
        yield f"```python\n{item.name} = {item.value}\n```"
        yield format_docstring(item)


def _describe_module(module: griffe.Module, described: Catalog[str]) -> Iterator[str]:
    members = [_resolve(member) for member in module.members.values() if member.is_public]
    members = [member for member in members if not member.is_module and not member.name.startswith("_")]
    # The package's docstring describes its internal layers.
    if module.path != _SDK:
        yield format_docstring(module)
    if module.path == _SDK or module.path in _BLOCKING_MODULES:
        # The exceptions have their own page.
        members = [member for member in members if not member.name.endswith("Error")]
    for member in members:
        if module.path in _BLOCKING_MODULES:
            yield from _describe_differences(member, *_BLOCKING_MODULES[module.path])
        else:
            yield from _describe(member, described)


def _describe_class(cls: griffe.Class, described: Catalog[str]) -> Iterator[str]:
    # An exception names its base class instead of repeating the inherited members.
    is_exception = cls.name.endswith("Error")
    visible = cls.members if is_exception else cls.all_members
    members = {name: _resolve(member) for name, member in visible.items()}
    if is_exception:
        yield f"Subclass of {' and '.join(code(str(base)) for base in cls.bases)}."
    constructor = members.get("__init__")
    # Only the SDK creates the objects that need a client's session.
    if isinstance(constructor, griffe.Function) and "session" not in constructor.parameters:
        yield format_signature(cls.name, constructor)
        yield format_docstring(cls)
        yield _link_repeated_parameters(format_docstring(constructor), code(cls.name), described)
    else:
        yield format_docstring(cls)

    public = [member for name, member in members.items() if not name.startswith("_")]
    yield from _describe_attributes(cls, [member for member in public if isinstance(member, griffe.Attribute)])
    for member in public:
        if isinstance(member, griffe.Function):
            heading = code(f"{cls.name}.{member.name}")
            yield f"### {heading}"
            if earlier := described.find(member.path):
                yield f"The same as {earlier}."
            else:
                described.add([member.path], link_to(heading))
                yield format_function(member)
                yield _link_repeated_parameters(format_docstring(member), heading, described)


def _describe_attributes(cls: griffe.Class, attributes: Sequence[griffe.Attribute]) -> Iterator[str]:
    """Yield the list of attributes. Those of a base class that the SDK exports become a link to that class."""
    exported = _load_modules()[_SDK].members
    bases = [base for base in cls.resolved_bases if base.name in exported and not base.name.endswith("Error")]
    own = [attribute for attribute in attributes if attribute.parent not in bases]
    yield format_list("Attributes", [format_attribute(attribute) for attribute in own])
    if len(own) < len(attributes):
        yield f"It also has the attributes of {series(link_to(code(base.name)) for base in bases)}."


def _link_repeated_parameters(docstring: str, heading: str, described: Catalog[str]) -> str:
    """Replace the descriptions of parameters that an earlier section has with one list item that links to it."""
    names = {match[0]: match[1] for match in _PARAMETER_ITEM.finditer(docstring)}
    new, repeated = described.partition(names)
    described.add(new, link_to(heading))
    for link, items in repeated.items():
        if sum(len(item.split()) for item in items) < _MIN_SHARED_WORDS:
            continue
        first, *others = items
        docstring = docstring.replace(first, f"- {series(names[item] for item in items)}: As in {link}.")
        for item in others:
            docstring = docstring.replace(f"\n{item}", "")
    return docstring


def _describe_differences(blocking: griffe.Object, asyncio_module: str, asyncio_page: str) -> Iterator[str]:
    """Describe a blocking class by how it differs from the asyncio class of the same name."""
    original = _resolve(_load_modules()[f"{asyncio_module}.{blocking.name}"])
    originals = {name.replace("aclose", "close"): member for name, member in _public_members(original).items()}
    members = _public_members(blocking)
    missing = [code(name) for name in originals if name not in members]
    summary = f"It follows the asyncio [{code(blocking.name)}]({asyncio_page}#{blocking.name.lower()})"
    yield f"## {code(f'sync.{blocking.name}')}"
    yield wrap(f"{summary}, but has no {series(missing, 'or')}." if missing else f"{summary}.")
    shared_paragraphs = format_docstring(original).split("\n\n")
    yield from (each for each in format_docstring(blocking).split("\n\n") if each not in shared_paragraphs)
    for name, member in members.items():
        counterpart = originals.get(name)
        if isinstance(member, griffe.Attribute) and counterpart is None:
            yield format_attribute(member)
        elif isinstance(member, griffe.Function):
            yield from _describe_method_differences(member, counterpart)


def _describe_method_differences(method: griffe.Function, original: griffe.Object | None) -> Iterator[str]:
    signature = format_function(method)
    docstring = format_docstring(method)
    if isinstance(original, griffe.Function):
        expected = re.sub(r"\basync |\bAsync(?=Iterator|Generator)|\ba(?=close)", "", format_function(original))
        # The shorter signature may fit on one line.
        if re.sub(r"[\s,]", "", signature) == re.sub(r"[\s,]", "", expected):
            signature = ""
        if docstring == format_docstring(original):
            docstring = ""
    if signature or docstring:
        yield f"{code(method.name)} differs:"
        yield format_function(method)
        yield docstring


def _public_members(cls: griffe.Object) -> dict[str, griffe.Object]:
    return {
        name: _resolve(member)
        for name, member in cls.all_members.items()
        if not name.startswith("_") and name not in _WRAPPER_MEMBERS
    }
