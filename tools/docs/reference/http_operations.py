"""The reference of the HTTP operations, from the declarations that also make up ``/openapi.json``."""

import importlib
import json
import textwrap
from collections.abc import Iterator, Sequence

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
from tools.docs.reference.markdown import code, join, table
from tools.docs.reference.source import SERVER, server_modules


def blocks() -> dict[str, str]:
    """Return the generated blocks of ``http-operations.md``."""
    names = [module.name for module in server_modules() if module.name.endswith(".openapi")]
    features = [importlib.import_module(f"{SERVER}.{name}").SECTION for name in names]
    sections = all_sections([*features, whoami.SECTION, admin.SECTION, general.describe_ops(ListenConfig().ops.port)])
    own = [each for section in sections for operation in section.operations for each in operation.credentials]
    credentials = {each.name: each.description for each in (*general.CREDENTIALS, *own)}
    return {
        "credentials": table(["Name", "Credential"], ([code(name), text] for name, text in credentials.items())),
        "operations": join(map(_section, sections)),
    }


def _section(section: Section) -> str:
    # Operations that differ only in their method share one entry.
    variants: dict[str, list[Operation]] = {}
    for operation in (*section.operations, *section.webhooks):
        variants.setdefault(operation.summary, []).append(operation)
    return join([f"## {section.title}", _wrap(section.description), *map(_operation, variants.values())])


def _operation(variants: Sequence[Operation]) -> str:
    operation = variants[-1]
    access = [f"Scope: {operation.scopes}."] if operation.scopes else []
    if operation.credentials:
        access.append(f"Credentials: {' or '.join(code(credential.name) for credential in operation.credentials)}.")
    successes = operation.responses.items()
    errors = [
        f"{status} {', '.join(dict.fromkeys(code(error.code) for error in group))}"
        for status, group in group_by_status(operation.errors).items()
    ]
    headers = [header for _, success in successes for header in success.headers]
    headers += [header for error in operation.errors for header in error.headers]
    first_headers = {header.name: next(h for h in headers if h.name == header.name) for header in headers}
    return join(
        [
            f"### {operation.summary}",
            "```text\n" + "\n".join(variant.request for variant in variants) + "\n```",
            _wrap(" ".join([operation.description, *access]).strip()),
            table(["Parameter", "In", "Type", "Meaning"], map(_parameter, operation.parameters)),
            table(["Request body", "Type", "Meaning"], _bodies(operation.body)),
            table(["Status", "Meaning"], ([str(status or "Any"), each.description] for status, each in successes)),
            _wrap(f"Errors: {'; '.join(errors)}.") if errors else "",
            table(
                ["Response header", "Type", "Meaning"],
                ([code(name), _type(header.schema), header.description] for name, header in first_headers.items()),
            ),
            table(["Response body", "Type", "Meaning"], _bodies(next(iter(operation.responses.values())).content)),
        ]
    )


def _parameter(parameter: Parameter) -> list[str]:
    location = "header" if isinstance(parameter, Header) else "path" if isinstance(parameter, Segment) else "query"
    requirement = ", required" if parameter.is_required and location != "path" else ""
    return [code(parameter.name), location, _type(parameter.schema) + requirement, parameter.description]


def _bodies(content: Content) -> Iterator[list[str]]:
    for media_type, schema in content.items():
        examples = "".join(f" Example: {code(json.dumps(example))}" for example in schema.get("examples", ()))
        yield [code(media_type), _type(schema), (schema.get("description", "") + examples).strip()]
        yield from _fields(schema, "")


def _fields(schema: Schema, prefix: str) -> Iterator[list[str]]:
    """Yield a row for each property of a JSON value, at any depth."""
    if "items" in schema:
        yield from _fields(schema["items"], f"{prefix}[]")
    for name, child in schema.get("properties", {}).items():
        requirement = "" if name in schema["required"] else ", optional"
        yield [code(f"{prefix}.{name}"), _type(child) + requirement, child.get("description", "")]
        yield from _fields(child, f"{prefix}.{name}")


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


def _wrap(text: str) -> str:
    return textwrap.fill(text, 120, break_long_words=False, break_on_hyphens=False)
