"""The types in which operations are declared. All descriptions are Markdown."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, NamedTuple

Schema = Mapping[str, Any]
"""A JSON Schema."""
Content = Mapping[str, Schema]
"""The schemas of a body, by media type."""

ANY_STATUS = 0
"""The key of an operation's default response."""

STRING: Schema = {"type": "string"}
BOOLEAN: Schema = {"type": "boolean"}
TIME: Schema = {"type": "string", "format": "date-time"}
BYTES: Schema = {"type": "string", "format": "binary"}


def integer(minimum: int = 0, maximum: int | None = None) -> Schema:
    """Return the schema of an integer in an inclusive range."""
    return {"type": "integer", "minimum": minimum, **({} if maximum is None else {"maximum": maximum})}


def one_of(*values: str) -> Schema:
    """Return the schema of a string with one of these values."""
    return {"type": "string", "enum": values}


def matching(pattern: str) -> Schema:
    """Return the schema of a string that matches a regular expression completely."""
    return {"type": "string", "pattern": f"^({pattern})$"}


def array(items: Schema) -> Schema:
    """Return the schema of an array."""
    return {"type": "array", "items": items}


def nullable(schema: Schema) -> Schema:
    """Return a schema that also allows null."""
    return {**schema, "type": [schema["type"], "null"]}


def record(required: Mapping[str, Schema], **optional: Schema) -> Schema:
    """Return the schema of an object with these properties."""
    return {"type": "object", "required": list(required), "properties": {**required, **optional}}


def explain(schema: Schema, description: str) -> Schema:
    """Return a schema with a description."""
    return {**schema, "description": description}


@dataclass(frozen=True)
class Parameter:
    """A named value in a request or a response. The subclass says where it is."""

    name: str
    description: str
    schema: Schema = field(default_factory=lambda: STRING)
    is_required: bool = False


class Header(Parameter):
    """A header of a request or a response."""


class Query(Parameter):
    """A query parameter."""


@dataclass(frozen=True)
class Segment(Parameter):
    """A variable in the path of an operation."""

    is_required: bool = True


class Success(NamedTuple):
    """A response that is not an error of this server."""

    description: str
    headers: Sequence[Header] = ()
    content: Content = MappingProxyType({})


class Error(NamedTuple):
    """A response with a JSON error body. docs/reference/errors.md explains the codes."""

    status: int
    code: str
    headers: Sequence[Header] = ()


class Credential(NamedTuple):
    """A way to authenticate.

    Attributes:
        name: The name of the security scheme.
        description: What the client sends.
        scheme: The other fields of OpenAPI's Security Scheme Object.
    """

    name: str
    description: str
    scheme: Mapping[str, str] = MappingProxyType({"type": "http", "scheme": "bearer"})


@dataclass(frozen=True, kw_only=True)
class Operation:
    """One method on one path.

    Attributes:
        name: The ``operationId``, which code generators use as a method name.
        request: The method and the path template, separated by a space.
        routes: The entries of ``HttpApp.route_names`` that serve the operation.
        summary: An imperative phrase.
        description: Details.
        scopes: The scopes that a client needs if authentication is enabled, as text. Empty for a public operation.
        credentials: The alternatives with which a client must always authenticate, instead of the usual ones.
        parameters: The path variables, query parameters and request headers.
        body: The request body, if the operation has one.
        is_body_required: Whether an empty body is an error.
        responses: The responses other than ``errors``, by status or ``ANY_STATUS``.
        errors: The errors, except for those that the listener sends for any request.
    """

    name: str
    request: str
    routes: Sequence[str] = ()
    summary: str
    description: str = ""
    scopes: str = ""
    credentials: Sequence[Credential] = ()
    parameters: Sequence[Parameter] = ()
    body: Content = field(default_factory=dict)
    is_body_required: bool = False
    responses: Mapping[int, Success]
    errors: Sequence[Error] = ()

    @property
    def method(self) -> str:
        """The method, in upper case."""
        return self.request.split()[0]

    @property
    def path(self) -> str:
        """The path template."""
        return self.request.split()[1]


@dataclass(frozen=True, kw_only=True)
class Section:
    """A group of operations, such as those of one feature. It becomes a tag.

    Attributes:
        title: The name of the tag.
        description: What the operations have in common.
        operations: The operations, in reading order.
        webhooks: The requests that the server sends to its users.
        views: The descriptions of the read views, by name. They extend the operation that reads a stream.
        server: OpenAPI's Server Object, if another listener serves the operations.
    """

    title: str = ""
    description: str = ""
    operations: Sequence[Operation] = ()
    webhooks: Sequence[Operation] = ()
    views: Mapping[str, str] = field(default_factory=dict)
    server: Mapping[str, Any] | None = None
