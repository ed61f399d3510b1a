"""Maximum-size and pathological variants of a valid HTTP request or RPC message, one field at a time."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from typing import Any
from urllib.parse import parse_qsl, quote, urlencode

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from jwt.utils import base64url_encode

from durable_streams_cluster.common.limits import KIB, MIB, Limits
from durable_streams_cluster.grpc_api.fields import MAX_FIELD_LENGTH, MAX_ITEMS, PAYLOAD_FIELDS
from durable_streams_cluster.http_api.headers import ALLOWED
from durable_streams_proto.v1 import streams_pb2 as pb

MAX_BODY_BYTES = Limits().max_append_bytes
HEADERS = (
    *ALLOWED.decode().lower().split(", "),
    *("host", "origin", "cookie", "accept-encoding", "proxy-authorization", "traceparent", "x-request-id"),
)
PARAMETERS = (
    *("offset", "live", "cursor", "view", "access_token", "awareness", "prefix", "after", "limit", "secret"),
    *("tail", "before", "since"),
)
NESTED_TOKEN = ".".join([base64url_encode(b"[" * 2900).decode()] * 2) + ".x"


def texts(length: int) -> dict[str, str]:
    """Return texts of about ``length`` bytes that stress number, path, pattern and escape handling."""
    return {f"{length} x {unit}": unit * (length // len(unit.encode())) for unit in ("9", "a/", "**/a/", "%", "\u202e")}


@cache
def bodies(size: int) -> dict[str, bytes]:
    """Return bodies of at most ``size`` bytes that stress the JSON and Yjs parsers."""
    return {
        "nested arrays": b"[" * (size // 2) + b"]" * (size // 2),
        "tiny messages": b"[" + b"0," * (size // 2 - 2) + b"0]",
        "escapes": b'"' + b"\\n" * (size // 2 - 1) + b'"',
        "long number": b"9" * size,
        "endless varint": b"\xff" * size,
        "empty Yjs updates": b"\2\0\0" * (size // 3),
    }


@dataclass(frozen=True)
class HttpRequest:
    method: str
    target: str
    headers: dict[str, str]
    body: bytes

    def head(self, *, keep_alive: bool = False) -> bytes:
        headers = {"host": "node", **self.headers, "content-length": str(len(self.body))}
        headers["connection"] = "keep-alive" if keep_alive else "close"
        lines = [f"{self.method} {self.target} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
        return "\r\n".join([*lines, "", ""]).encode()


def http_variants(request: HttpRequest) -> Iterator[tuple[str, HttpRequest]]:
    """Yield a description and a variant for each path segment, parameter, header and body field."""
    path, _, query = request.target.partition("?")
    segments = path.split("/")
    parameters = dict(parse_qsl(query))
    for label, text in (texts(900) | texts(2500)).items():
        for index in range(2, len(segments)):
            changed = "/".join([*segments[:index], quote(text), *segments[index + 1 :]])
            yield f"segment {index} = {label}", replace(request, target=f"{changed}?{query}")
    for label, text in {"digits": "9" * 7000, "escapes": "\x01" * 2300}.items():
        for name in sorted({*PARAMETERS, *parameters}):
            yield f"?{name} = {label}", replace(request, target=f"{path}?{urlencode({**parameters, name: text})}")
        yield f"parameter name = {label}", replace(request, target=f"{path}?{urlencode({**parameters, text: ''})}")
    yield "many parameters", replace(request, target=f"{path}?{query}{'&a=' * 2400}")
    for label, text in {"digits": "9" * 30_000, "list": '"a/", ' * 5000}.items():
        for name in HEADERS:
            yield f"{name} = {label}", replace(request, headers={**request.headers, name: text})
    yield "nested token", replace(request, headers={**request.headers, "authorization": f"Bearer {NESTED_TOKEN}"})
    if request.body:
        yield from _body_variants(request)


def _body_variants(request: HttpRequest) -> Iterator[tuple[str, HttpRequest]]:
    is_document = request.body.startswith(b"{")
    for label, body in bodies(MIB if is_document else 256 * KIB).items():
        yield f"body = {label}", replace(request, body=body)
    if not is_document:
        # Storing a maximum-size body is slow, so only JSON streams, which examine every byte, get all of them.
        is_json = request.headers["content-type"] == "application/json"
        for label in bodies(MAX_BODY_BYTES) if is_json else ["endless varint"]:
            yield f"body = maximum size of {label}", replace(request, body=bodies(MAX_BODY_BYTES)[label])
        return
    document = json.loads(request.body)
    values: dict[str, Any] = {
        **texts(1000),
        **texts(MIB // 4),
        "huge number": 10**400,
        "empty strings": [""] * 200_000,
        "empty objects": [{}] * 200_000,
        "long paths": [f"{number}{'/a' * 490}" for number in range(1000)],
        "long URL": {"url": "https://" + "a." * 200_000},
    }
    for name in sorted({*document, "pattern", "description", "webhook", "lease_ttl_ms", "acks"}):
        for label, value in values.items():
            yield f"body.{name} = {label}", replace(request, body=json.dumps({**document, name: value}).encode())


def rpc_variants(request: Message) -> Iterator[tuple[str, bytes]]:
    """Yield a description and a serialized variant for every field in the message's descriptor."""
    valid = request.SerializeToString()
    yield "malformed", b"\xff" * MIB
    yield "unknown fields", valid + b"\xf8\x07\x00" * (MAX_BODY_BYTES // 3)
    yield "too large", bytes(MAX_BODY_BYTES + MIB)
    if isinstance(request, pb.FollowRequestBatch):
        starts = [pb.FollowRequest(read_id=number, start=request.requests[0].start) for number in range(MAX_ITEMS)]
        yield "most reads", pb.FollowRequestBatch(requests=starts).SerializeToString()
    for path in _field_paths(request.DESCRIPTOR):
        name = ".".join(field.name for field in path)
        for label, value in _values(path[-1]).items():
            variant = type(request).FromString(valid)
            _assign(variant, path, value)
            yield f"{name} = {label}", variant.SerializeToString()
        if len(path) == 1 and path[0].is_repeated:
            yield f"{name} = millions of items", valid + bytes([path[0].number << 3 | 2, 0]) * (MAX_BODY_BYTES // 2)


def _field_paths(descriptor: Any) -> Iterator[tuple[FieldDescriptor, ...]]:
    for field in descriptor.fields:
        yield (field,)
        if field.message_type is not None:
            yield from ((field, *path) for path in _field_paths(field.message_type))


def _values(field: Any) -> dict[str, Any]:
    values: dict[str, Any]
    if field.type == FieldDescriptor.TYPE_MESSAGE:
        return {"empty items": [{}] * MAX_ITEMS} if field.is_repeated else {}
    if field.name in PAYLOAD_FIELDS:
        values = {
            "tiny messages": bodies(MAX_BODY_BYTES)["tiny messages"],
            "nested arrays": bodies(MIB)["nested arrays"],
        }
    elif field.type in (FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_BYTES):
        values = {**texts(1000), **texts(MAX_FIELD_LENGTH), "1 MiB": "\x01" * MIB}
        if field.type == FieldDescriptor.TYPE_BYTES:
            values = {label: text.encode() for label, text in values.items()}
    else:
        values = {
            FieldDescriptor.CPPTYPE_BOOL: {"true": True},
            FieldDescriptor.CPPTYPE_DOUBLE: {text: float(text) for text in ("nan", "inf", "-1e308", "1e308")},
            FieldDescriptor.CPPTYPE_ENUM: {"unknown": 2**31 - 1},
            FieldDescriptor.CPPTYPE_INT64: {"minimum": -(2**63), "maximum": 2**63 - 1},
            FieldDescriptor.CPPTYPE_UINT32: {"maximum": 2**32 - 1},
            FieldDescriptor.CPPTYPE_UINT64: {"maximum": 2**64 - 1, "largest safe": 2**53 - 1},
        }[field.cpp_type]
    if not field.is_repeated:
        return values
    lists = {label: [value] for label, value in values.items()}
    if field.type == FieldDescriptor.TYPE_STRING:
        lists["long paths"] = [f"{number}{'/a' * 490}" for number in range(1000)]
        lists["most items"] = [f"read:{number}/" for number in range(MAX_ITEMS)]
    else:
        lists["most items"] = [b"" if field.type == FieldDescriptor.TYPE_BYTES else 0] * MIB
    return lists


def _assign(message: Any, path: tuple[Any, ...], value: Any) -> None:
    *parents, field = path
    for parent in parents:
        message = getattr(message, parent.name)
        if parent.is_repeated:
            message = message[0] if message else message.add()
    message.ClearField(field.name)
    message.MergeFrom(type(message)(**{field.name: value}))
