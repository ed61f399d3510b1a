"""The formatting of Python signatures and Google-style docstrings as Markdown."""

import re
from collections.abc import Iterator, Sequence
from textwrap import dedent, indent

import griffe

from tools.docs.reference.markdown import code, join
from tools.docs.reference.source import GenerationError

_MAX_SIGNATURE_COLUMNS = 88
_LITERAL_BLOCK = re.compile(r"^(?P<lead>(?:\S.*)?)::\n\n(?P<code>(?:    .*(?:\n+|\Z))+)", re.MULTILINE)
_ROLE = re.compile(r":(?:attr|class|data|exc|func|meth|mod):(?=`)")


def format_function(function: griffe.Function) -> str:
    """Return the signature of a function as a code block."""
    # Show only the decorators that change how a function is called.
    names = [str(decorator.value) for decorator in function.decorators]
    decorators = "".join(f"@{name}\n" for name in names if name.endswith(("contextmanager", "method")))
    keyword = "async def" if "async" in function.labels else "def"
    returns = f" -> {function.returns}" if function.returns else ""
    return format_signature(f"{decorators}{keyword} {function.name}", function, returns)


def format_signature(start: str, function: griffe.Function, end: str = "") -> str:
    """Return a code block with the function's parameters between ``start`` and ``end``."""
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


def format_attribute(attribute: griffe.Attribute) -> str:
    """Return a list item with the attribute's declaration and docstring."""
    declaration = attribute.name
    if attribute.annotation is not None:
        declaration += f": {attribute.annotation}"
    elif attribute.labels == {"class-attribute", "instance-attribute"}:
        declaration += f" = {attribute.value}"
    return _format_item(declaration, format_docstring(attribute))


def format_docstring(item: griffe.Object) -> str:
    """Return the docstring as Markdown, or an empty string if there is none."""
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
            return format_list(title, [_format_item(item.name, item.description) for item in section.value])
        case griffe.DocstringSectionRaises():
            return format_list(title, [_format_item(str(item.annotation), item.description) for item in section.value])
        case griffe.DocstringSectionReturns() | griffe.DocstringSectionYields():
            # Griffe takes any text before a colon for a type.
            result = section.value[0]
            lead = f"{result.annotation}: " if result.annotation else ""
            return f"**{title}:** {lead}{result.description}"
        case _:
            raise GenerationError(f"cannot document {owner.path}: write its {title} section as plain text")


def format_list(title: str, items: Sequence[str]) -> str:
    """Return a titled list, or an empty string if there are no items."""
    return f"**{title}:**\n\n" + "\n".join(items) if items else ""


def _format_item(name: str, description: str) -> str:
    return f"- {code(name)}: {indent(description, '    ').lstrip()}" if description else f"- {code(name)}"


def _to_fenced_block(block: re.Match[str]) -> str:
    lead = f"{block['lead']}:\n\n" if block["lead"] else ""
    source = dedent(block["code"]).strip("\n")
    language = "text" if "├" in source else "python"  # The tree of exceptions is the only block that is not code.
    return f"{lead}```{language}\n{source}\n```\n\n"
