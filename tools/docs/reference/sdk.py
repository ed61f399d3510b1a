"""The blocks of the pages in ``sdk/``: the signatures and docstrings of the public Python API.

Griffe reads the source without importing it, so generation does not load the SDK's optional dependencies.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from textwrap import dedent, indent

import griffe

from tools.docs.reference.markdown import code, join
from tools.docs.reference.source import ROOT, GenerationError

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
    "asyncio": {"api": [_SDK]},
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

_MAX_SIGNATURE_COLUMNS = 88
_LITERAL_BLOCK = re.compile(r"^(?P<lead>(?:\S.*)?)::\n\n(?P<code>(?:    .*(?:\n+|\Z))+)", re.MULTILINE)
_ROLE = re.compile(r":(?:attr|class|data|exc|func|meth|mod):(?=`)")


def blocks(page: str) -> dict[str, str]:
    """Return the generated blocks of one page by name."""
    modules = _load_modules()
    return {
        name: join(part for path in paths for part in _describe(_resolve(modules[path])))
        for name, paths in PAGES[page].items()
    }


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


def _describe(item: griffe.Object) -> Iterator[str]:
    if isinstance(item, griffe.Module):
        yield from _describe_module(item)
        return
    yield f"## {code(item.name)}"
    if isinstance(item, griffe.Class):
        yield from _describe_class(item)
    elif isinstance(item, griffe.Function):
        yield from _describe_function(item)
    elif isinstance(item, griffe.Attribute):
        yield f"```python\n{item.name} = {item.value}\n```"
        yield _format_docstring(item)


def _describe_module(module: griffe.Module) -> Iterator[str]:
    members = [_resolve(member) for member in module.members.values() if member.is_public]
    if module.path == _SDK:
        # The exceptions have their own page, and the package's docstring describes its internal layers.
        members = [member for member in members if not member.name.endswith("Error")]
    else:
        yield _format_docstring(module)
    for member in members:
        if not member.is_module and not member.name.startswith("_"):
            yield from _describe(member)


def _describe_class(cls: griffe.Class) -> Iterator[str]:
    # An exception names its base class instead of repeating the inherited members.
    is_exception = cls.name.endswith("Error")
    visible = cls.members if is_exception else cls.all_members
    members = {name: _resolve(member) for name, member in visible.items()}
    if is_exception:
        yield f"Subclass of {' and '.join(code(str(base)) for base in cls.bases)}."
    constructor = members.get("__init__")
    if isinstance(constructor, griffe.Function):
        yield _format_signature(cls.name, constructor)
    yield _format_docstring(cls)
    if constructor is not None:
        yield _format_docstring(constructor)

    public = [member for name, member in members.items() if not name.startswith("_")]
    attributes = [_format_attribute(member) for member in public if isinstance(member, griffe.Attribute)]
    yield _format_list("Attributes", attributes)
    for member in public:
        if isinstance(member, griffe.Function):
            yield f"### `{cls.name}.{member.name}`"
            yield from _describe_function(member)


def _describe_function(function: griffe.Function) -> Iterator[str]:
    # Show only the decorators that change how a function is called.
    names = [str(decorator.value) for decorator in function.decorators]
    decorators = "".join(f"@{name}\n" for name in names if name.endswith(("contextmanager", "method")))
    keyword = "async def" if "async" in function.labels else "def"
    returns = f" -> {function.returns}" if function.returns else ""
    yield _format_signature(f"{decorators}{keyword} {function.name}", function, returns)
    yield _format_docstring(function)


def _format_signature(start: str, function: griffe.Function, end: str = "") -> str:
    parameters = list(_format_parameters(function))
    signature = f"{start}({', '.join(parameters)}){end}"
    if len(signature) > _MAX_SIGNATURE_COLUMNS:
        lines = "".join(f"    {parameter},\n" for parameter in parameters)
        signature = f"{start}(\n{lines}){end}"
    return f"```python\n{signature}\n```"


def _format_parameters(function: griffe.Function) -> Iterator[str]:
    has_star = False
    for parameter in function.parameters:
        if parameter.name in {"self", "cls"}:
            continue
        text = f"{parameter.name}: {parameter.annotation}"
        if parameter.kind is griffe.ParameterKind.var_positional:
            has_star = True
            yield f"*{text}"
        elif parameter.kind is griffe.ParameterKind.var_keyword:
            yield f"**{text}"
        else:
            if parameter.kind is griffe.ParameterKind.keyword_only and not has_star:
                has_star = True
                yield "*"
            yield text if parameter.default is None else f"{text} = {parameter.default}"


def _format_attribute(attribute: griffe.Attribute) -> str:
    declaration = attribute.name
    if attribute.annotation is not None:
        declaration += f": {attribute.annotation}"
    elif attribute.labels == {"class-attribute", "instance-attribute"}:
        declaration += f" = {attribute.value}"
    return _format_item(declaration, _format_docstring(attribute))


def _format_docstring(item: griffe.Object) -> str:
    if item.docstring is None:
        return ""
    text = _ROLE.sub("", item.docstring.value).replace("``", "`")
    docstring = griffe.Docstring(_LITERAL_BLOCK.sub(_to_fenced_block, text))
    sections = griffe.parse_google(docstring, warnings=False, returns_multiple_items=False, returns_named_value=False)
    return join(_format_section(section, item) for section in sections)


def _format_section(section: griffe.DocstringSection, owner: griffe.Object) -> str:
    title = section.kind.value.capitalize()
    match section:
        case griffe.DocstringSectionText():
            return section.value
        case griffe.DocstringSectionParameters() | griffe.DocstringSectionAttributes():
            return _format_list(title, [_format_item(item.name, item.description) for item in section.value])
        case griffe.DocstringSectionRaises():
            return _format_list(title, [_format_item(str(item.annotation), item.description) for item in section.value])
        case griffe.DocstringSectionReturns() | griffe.DocstringSectionYields():
            # Griffe takes any text before a colon for a type.
            result = section.value[0]
            lead = f"{result.annotation}: " if result.annotation else ""
            return f"**{title}:** {lead}{result.description}"
        case _:
            raise GenerationError(f"cannot document {owner.path}: write its {title} section as plain text")


def _format_list(title: str, items: Sequence[str]) -> str:
    return f"**{title}:**\n\n" + "\n".join(items) if items else ""


def _format_item(name: str, description: str) -> str:
    return f"- {code(name)}: {indent(description, '    ').lstrip()}" if description else f"- {code(name)}"


def _to_fenced_block(block: re.Match[str]) -> str:
    lead = f"{block['lead']}:\n\n" if block["lead"] else ""
    source = dedent(block["code"]).strip("\n")
    language = "text" if "├" in source else "python"  # The tree of exceptions is the only block that is not code.
    return f"{lead}```{language}\n{source}\n```\n\n"
