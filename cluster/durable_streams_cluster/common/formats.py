"""The rules for values that a build stores, hashes, or sends to another process.

1. A build rejects a field, a tag or an enum value that it does not know. It never skips one.
2. ``ADDED_AT_LEVEL`` lists everything that was added after the first feature level. An added field is encoded only if
   it differs from its default, so a value that uses nothing new keeps its old encoding.
3. A shard stores an addition only after it has reached that level (``replica.feature_level``).

To change a format, follow docs/contributing/recipes.md#change-a-format.
"""

import dataclasses
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import Enum
from functools import cache
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import inspect

from durable_streams_cluster.common.errors import UnknownFormat

MIN_FEATURE_LEVEL = 1
"""The level that every build supports."""

ADDED_AT_LEVEL: Final[Mapping[str, int]] = {
    "SetLifetime": 2,
    "LifetimeSet": 2,
    "CompleteJobFork": 2,
    "MarkerResponse": 2,
    "forks.read_job_marker": 2,
    "ExtendedChange": 3,
    "SharedClaim": 3,
    "NarrowedLink": 3,
    "Narrowing": 3,
    "WorkerAck": 3,
    "StreamGrant": 3,
    "ExchangeRequest": 3,
    "ExchangeResult": 3,
    "WorkerInfo": 3,
    "Activity": 3,
    "subscriptions.create-shared": 3,
    "subscriptions.share": 3,
    "subscriptions.exchange": 3,
    "subscriptions.activity": 3,
}
"""The feature level of each addition, by name: ``Class``, ``Class.field``, ``Enum.MEMBER`` or the name of a call."""

RECORD_TYPES: Final = (inspect.StructType, inspect.DataclassType, inspect.NamedTupleType)
"""The kinds of types that have named fields."""

_FIELD_NAME = re.compile(r"_?[A-Z]\w*\.[a-z_]\w*")
_UNKNOWN_ELEMENT = re.compile(r"Object contains unknown field|Expected `array` of at most|Invalid (enum )?value")
_WRONG_TUPLE_LENGTH = re.compile(r"Expected `array` of length (?:\d+ to )?(?P<expected>\d+), got (?P<actual>\d+)")


class EncodedStruct(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Base class of the structs that another build may decode or hash."""


def walk_types(root: inspect.Type) -> Iterator[inspect.Type]:
    """Yield a type, and all types that its values can contain."""
    visited_classes = set()
    pending = [root]
    while pending:
        info = pending.pop()
        if isinstance(info, RECORD_TYPES):
            if info.cls in visited_classes:
                continue
            visited_classes.add(info.cls)
            pending += [field.type for field in info.fields]
        elif isinstance(info, inspect.UnionType):
            pending += info.types
        elif isinstance(info, inspect.TupleType):
            pending += info.item_types
        elif isinstance(info, inspect.CollectionType):
            pending.append(info.item_type)
        elif isinstance(info, inspect.DictType):
            pending += [info.key_type, info.value_type]
        yield info


# ----------------------------------------------------------------------------------------------------------- additions


class _Field(NamedTuple):
    """A field that is an addition, or whose value can contain one."""

    position: int
    name: str
    default: object
    is_added: bool


@cache
def _fields_to_visit(cls: type) -> tuple[_Field, ...]:
    """Return the fields of a class that can lead to an addition. Skipping the others keeps most values cheap."""
    is_record = issubclass(cls, msgspec.Struct) or dataclasses.is_dataclass(cls) or hasattr(cls, "_fields")
    info = inspect.type_info(cls) if is_record else None
    if not isinstance(info, RECORD_TYPES):
        return ()
    fields = []
    for position, field in enumerate(info.fields):
        is_added = f"{cls.__name__}.{field.name}" in ADDED_AT_LEVEL
        if is_added or any(map(_may_be_changed, walk_types(field.type))):
            fields.append(_Field(position, field.name, field.default, is_added))
    return tuple(fields)


def _may_be_changed(info: inspect.Type) -> bool:
    if isinstance(info, (*RECORD_TYPES, inspect.EnumType)):
        return any(name.partition(".")[0] == info.cls.__name__ for name in ADDED_AT_LEVEL)
    return isinstance(info, inspect.AnyType)  # The parameter of a generic class.


def _used_names(value: object) -> Iterator[str]:
    """Yield the names of the classes, fields and enum members in a value that may be additions."""
    cls: type = type(value)
    yield cls.__name__
    if isinstance(value, Enum):
        yield f"{cls.__name__}.{value.name}"
    elif type(value) is dict:
        yield from _used_names(list(value.items()))
    elif type(value) is list or type(value) is tuple:
        for item in value:
            yield from _used_names(item)
    for field in _fields_to_visit(cls):
        item = getattr(value, field.name)
        if item != field.default:
            yield f"{cls.__name__}.{field.name}"
            yield from _used_names(item)


def find_addition(value: object, level: int) -> str | None:
    """Return the name of something in ``value`` that needs a feature level above ``level``, or None."""
    for name in _used_names(value):
        if name in ADDED_AT_LEVEL and ADDED_AT_LEVEL[name] > level:
            return name
    return None


# ------------------------------------------------------------------------------------------------------------ encoding


def omit_unused_fields(value: Any) -> Any:
    """Return an object that encodes like ``value``, but without the added fields that have their defaults.

    The option ``omit_defaults`` of msgspec cannot do this, because it has no effect on structs that are arrays.
    """
    cls: type = type(value)
    if cls is dict:
        return {key: omit_unused_fields(item) for key, item in value.items()}
    if cls is list or cls is tuple:
        return cls(map(omit_unused_fields, value))
    fields = _fields_to_visit(cls)
    if not fields:
        return value
    if isinstance(value, tuple):
        return _omit_from_array(list(value), fields)
    if isinstance(value, msgspec.Struct) and value.__struct_config__.array_like:
        items = _omit_from_array(list(msgspec.structs.astuple(value)), fields)
        tag = value.__struct_config__.tag
        return items if tag is None else [tag, *items]
    changes = {}
    for field in fields:
        item = getattr(value, field.name)
        is_unused = field.is_added and item == field.default
        changes[field.name] = msgspec.UNSET if is_unused else omit_unused_fields(item)
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.replace(value, **changes)
    members = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)} | changes
    return {name: item for name, item in members.items() if item is not msgspec.UNSET}


def _omit_from_array(items: list[object], fields: tuple[_Field, ...]) -> list[object]:
    for field in reversed(fields):
        is_last = field.position == len(items) - 1
        if is_last and field.is_added and items[-1] == field.default:
            items.pop()
        else:
            items[field.position] = omit_unused_fields(items[field.position])
    return items


def _make_encoder(encode: Callable[[object], bytes]) -> Callable[[object], bytes]:
    if not any(map(_FIELD_NAME.fullmatch, ADDED_AT_LEVEL)):  # Omitting fields adds about 7% to the cost of an append.
        return encode
    return lambda value: encode(omit_unused_fields(value))


encode_msgpack = _make_encoder(msgspec.msgpack.Encoder().encode)
encode_json = _make_encoder(msgspec.json.Encoder().encode)

# ------------------------------------------------------------------------------------------------------------ decoding


def is_from_newer_build(error: Exception) -> bool:
    """Return whether a decoder failed on an unknown field, tag or enum value, and not on malformed data."""
    if not isinstance(error, msgspec.ValidationError):
        return False
    if lengths := _WRONG_TUPLE_LENGTH.match(str(error)):
        return int(lengths["actual"]) > int(lengths["expected"])
    return _UNKNOWN_ELEMENT.match(str(error)) is not None


def decode_json[T](data: bytes, value_type: type[T], subject: str) -> T:
    """Decode a record that a node keeps in an internal stream. ``subject`` names it in errors.

    Raises:
        UnknownFormat: A newer build wrote the record.
        msgspec.DecodeError: The record is malformed.
    """
    value: T = _decode(msgspec.json.decode, data, value_type, subject)
    return value


def decode_msgpack[T](data: bytes, value_type: type[T], subject: str) -> T:
    """Decode the request or the response of a call. The errors are those of ``decode_json``."""
    value: T = _decode(msgspec.msgpack.decode, data, value_type, subject)
    return value


def _decode(decode: Callable[..., Any], data: bytes, value_type: Any, subject: str) -> Any:
    try:
        value = decode(data, type=value_type)
        if _may_contain_dataclass(value_type):
            _check_dataclasses(decode(data), value)
    except msgspec.ValidationError as error:
        if is_from_newer_build(error):
            raise UnknownFormat.describe(subject, error) from error
        raise
    return value


@cache
def _may_contain_dataclass(value_type: Any) -> bool:
    types = walk_types(inspect.type_info(value_type))
    return any(isinstance(info, inspect.DataclassType | inspect.AnyType) for info in types)


def _check_dataclasses(untyped: Any, value: Any) -> None:
    """Raise ``ValidationError`` if msgspec has skipped an unknown field of a dataclass, such as those of the SDK.

    ``untyped`` and ``value`` are the same data, decoded without and with a type.
    """
    cls: Any = type(value)
    children: Iterable[tuple[Any, Any]] = ()
    if dataclasses.is_dataclass(value):
        if unknown := untyped.keys() - {field.name for field in dataclasses.fields(value)}:
            raise msgspec.ValidationError(f"Object contains unknown field `{next(iter(unknown))}`")
        children = [(item, getattr(value, name)) for name, item in untyped.items()]
    elif isinstance(value, msgspec.Struct) and _may_contain_dataclass(cls):
        items = msgspec.structs.astuple(value)
        if value.__struct_config__.array_like:
            has_tag = value.__struct_config__.tag is not None
            children = zip(untyped[1:] if has_tag else untyped, items, strict=False)
        else:
            fields = zip(value.__struct_encode_fields__, items, strict=True)
            children = [(untyped[name], item) for name, item in fields if name in untyped]
    elif isinstance(value, dict):
        children = zip(untyped.values(), value.values(), strict=False)
    elif isinstance(value, list | tuple):
        children = zip(untyped, value, strict=False)
    for untyped_child, child in children:
        if isinstance(untyped_child, dict | list):
            _check_dataclasses(untyped_child, child)
