"""The reference of the HTTP operations, from the declarations that also make up ``/openapi.json``.

A parameter, a header or a JSON object is described once, and the other operations link to it.
"""

import importlib
import json
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from durable_streams_cluster.common.limits import MAX_SAFE_INTEGER
from durable_streams_cluster.config.node import ListenConfig
from durable_streams_cluster.http_api.openapi import admin, general, whoami
from durable_streams_cluster.http_api.openapi.document import all_sections, group_by_status
from durable_streams_cluster.http_api.openapi.model import (
    Content,
    Header,
    Operation,
    Parameter,
    Schema,
    Section,
    Segment,
)
from tools.docs.reference.catalog import Catalog
from tools.docs.reference.markdown import code, join, link_to, series, table, wrap
from tools.docs.reference.source import SERVER, server_modules

_MIN_SHARED_FIELDS = 3
"""The number of fields from which a repeated JSON object becomes a link."""
_MIN_SHARED_WORDS = 20
"""The length from which a list of errors becomes a link, if an earlier section has the same one."""


class _Row(NamedTuple):
    """The description of a parameter or a response header."""

    name: str
    location: str
    type: str
    meaning: str


def blocks() -> dict[str, str]:
    """Return the generated blocks of ``http-operations.md``."""
    names = [module.name for module in server_modules() if module.name.endswith(".openapi")]
    features = [importlib.import_module(f"{SERVER}.{name}").SECTION for name in names]
    sections = all_sections([*features, whoami.SECTION, admin.SECTION, general.describe_ops(ListenConfig().ops.port)])
    operations = [operation for section in sections for operation in section.operations]
    own = [each for operation in operations for each in operation.credentials]
    credentials = {each.name: each.description for each in (*general.CREDENTIALS, *own)}
    return {
        "credentials": table(["Name", "Credential"], ([code(name), text] for name, text in credentials.items())),
        "error-headers": _describe_error_headers(operations),
        "operations": join(map(_Page().describe_section, sections)),
    }


def _describe_error_headers(operations: Iterable[Operation]) -> str:
    errors: dict[_Row, set[tuple[int, str]]] = {}
    for operation in operations:
        for error in operation.errors:
            for header in error.headers:
                errors.setdefault(_to_row(header), set()).add((error.status, error.code))
    rows = (
        [row.name, ", ".join(f"{status} {code(name)}" for status, name in sorted(errors[row])), row.type, row.meaning]
        for row in errors
    )
    return table(["Header", "Errors", "Type", "Meaning"], rows)


class _Page:
    """The renderer of the sections, which remembers what the earlier ones describe."""

    def __init__(self) -> None:
        self._parameters = Catalog[_Row]()
        self._headers = Catalog[_Row]()
        self._objects = Catalog[str]()
        self._errors = Catalog[str]()

    def describe_section(self, section: Section) -> str:
        """Return the documentation of a group of operations."""
        # Operations that differ only in their method share one entry.
        variants: dict[str, list[Operation]] = {}
        for operation in (*section.operations, *section.webhooks):
            variants.setdefault(operation.summary, []).append(operation)
        parts = [part for group in variants.values() for part in self._describe_operation(group)]
        return join([f"## {section.title}", wrap(section.description), *parts])

    def _describe_operation(self, variants: Sequence[Operation]) -> Iterator[str]:
        operation = variants[-1]
        link = link_to(operation.summary)
        access = [f"Scope: {operation.scopes}."] if operation.scopes else []
        if operation.credentials:
            access.append(f"Credentials: {series((code(each.name) for each in operation.credentials), 'or')}.")
        yield f"### {operation.summary}"
        yield "```text\n" + "\n".join(variant.request for variant in variants) + "\n```"
        yield wrap(" ".join([operation.description, *access]).strip())

        parameters, shared = self._parameters.partition(map(_to_row, operation.parameters))
        self._parameters.add(parameters, link)
        yield table(["Parameter", "In", "Type", "Meaning"], parameters)
        yield _refer("Other parameters" if parameters else "Parameters", shared)
        yield from self._describe_body("Request body", operation.body, link)

        yield "\n".join(f"- **{status or 'Any'}:** {each.description}" for status, each in operation.responses.items())
        yield self._describe_errors(operation, link)
        rows = dict.fromkeys(_to_row(header) for each in operation.responses.values() for header in each.headers)
        headers, shared = self._headers.partition(rows)
        self._headers.add(headers, link)
        yield table(["Response header", "Type", "Meaning"], ([row.name, row.type, row.meaning] for row in headers))
        yield _refer("Other response headers" if headers else "Response headers", shared)
        yield from self._describe_body("Response body", next(iter(operation.responses.values())).content, link)

    def _describe_errors(self, operation: Operation, link: str) -> str:
        errors = _list_errors(operation)
        if len(errors.split()) >= _MIN_SHARED_WORDS and (earlier := self._errors.find(errors)):
            return wrap(f"Errors: as in {earlier}.")
        self._errors.add([errors], link)
        return wrap(f"Errors: {errors}.") if errors else ""

    def _describe_body(self, title: str, content: Content, link: str) -> Iterator[str]:
        bare = []
        for media_type, schema in content.items():
            examples = [f"Example: {code(json.dumps(example))}" for example in schema.get("examples", ())]
            description = " ".join([schema.get("description", ""), *examples]).strip()
            reference, fields = self._describe_fields(schema, f"the {title.lower()} in {link}", link, depth=0)
            if description or reference or fields:
                kind = f"{code(media_type)} ({_type(schema)}{reference})"
                yield wrap(f"**{title}:** {kind}. {description}".strip())
                yield "\n".join(fields)
            else:
                bare.append(f"{code(media_type)} ({_type(schema)})")
        if bare:
            yield wrap(f"**{title}:** {series(bare, 'or')}.")

    def _describe_fields(self, schema: Schema, place: str, link: str, depth: int) -> tuple[str, list[str]]:
        """Return a reference to an earlier description of a JSON object or its array, or else its list of fields."""
        schema = schema.get("items", schema)
        properties = schema.get("properties", {})
        if len(properties) >= _MIN_SHARED_FIELDS:
            key = json.dumps([properties, schema["required"]])
            if earlier := self._objects.find(key):
                return ", like " + earlier.replace(f"in {link}", "above"), []
            self._objects.add([key], place)
        lines = []
        for name, child in properties.items():
            requirement = "" if name in schema["required"] else ", optional"
            reference, fields = self._describe_fields(child, f"{code(name)} in {link}", link, depth + 1)
            description = f": {child['description']}" if "description" in child else ""
            lines.append(f"{'    ' * depth}- {code(name)} ({_type(child)}{requirement}{reference}){description}")
            lines += fields
        return "", lines


def _to_row(parameter: Parameter) -> _Row:
    location = "header" if isinstance(parameter, Header) else "path" if isinstance(parameter, Segment) else "query"
    requirement = ", required" if parameter.is_required and location != "path" else ""
    return _Row(code(parameter.name), location, _type(parameter.schema) + requirement, parameter.description)


def _refer(title: str, rows_by_link: dict[str, list[_Row]]) -> str:
    """Return a sentence that names the rows, and the sections that describe them."""
    groups = [f"{series(row.name for row in rows)}, as in {link}" for link, rows in rows_by_link.items()]
    return wrap(f"{title}: {'; '.join(groups)}.") if groups else ""


def _list_errors(operation: Operation) -> str:
    errors = [
        f"{status} {', '.join(dict.fromkeys(code(error.code) for error in group))}"
        for status, group in group_by_status(operation.errors).items()
    ]
    return "; ".join(errors)


def _type(schema: Schema) -> str:
    if "enum" in schema:
        return " or ".join(map(code, schema["enum"]))
    kind = schema.get("format") or schema.get("type", "any")
    text = kind if isinstance(kind, str) else " or ".join(kind)
    if "items" in schema and "type" in schema["items"]:
        text += f" of {schema['items']['type']}s"
    if schema.get("maximum", MAX_SAFE_INTEGER) < MAX_SAFE_INTEGER:
        text += f" from {schema['minimum']:,} to {schema['maximum']:,}"
    return text + (f", default {schema['default']:,}" if "default" in schema else "")
