"""The description of all encoded types at a feature level. ``python -m tests.compat.formats`` records a new level."""

import functools
import importlib
import pkgutil
import sys
from collections.abc import Iterator
from inspect import getclosurevars, isbuiltin, isfunction
from pathlib import Path
from typing import Any

import msgspec
from msgspec import inspect

import durable_streams_cluster
from durable_streams_cluster.api.shards import Method
from durable_streams_cluster.common import formats
from durable_streams_cluster.common.formats import MIN_FEATURE_LEVEL, RECORD_TYPES, EncodedStruct
from durable_streams_cluster.raft import FEATURE_LEVEL
from durable_streams_cluster.streams.outcomes import Outcome
from durable_streams_cluster.streams.writes import Write

LEVELS = Path(__file__).parent / "levels"
PACKAGE = durable_streams_cluster.__name__
LOCAL_CLASSES = {"_Message", "_RawBatch", "UnknownProposal"}
"""Subclasses of ``EncodedStruct`` that are never encoded."""


@functools.cache
def _find_globals() -> list[object]:
    """Return the values of the global variables of all server modules."""
    modules = pkgutil.walk_packages(durable_streams_cluster.__path__, f"{PACKAGE}.")
    names = [module.name for module in modules if not module.name.endswith("__main__")]
    return [value for name in names for value in vars(importlib.import_module(name)).values()]


def find_methods() -> list[Method[Any, Any]]:
    """Return the calls that links carry."""
    methods = {value.name: value for value in _find_globals() if isinstance(value, Method)}
    return [methods[name] for name in sorted(methods)]


def _find_decoded_types(value: object) -> Iterator[Any]:
    """Yield the type of a MessagePack decoder, which may be wrapped in a function or be part of a table."""
    if isinstance(value, msgspec.msgpack.Decoder):
        yield value.type
    elif isbuiltin(value):
        yield from _find_decoded_types(value.__self__)
    elif isfunction(value) and value.__closure__ and value.__module__.startswith(PACKAGE):
        for variable in getclosurevars(value).nonlocals.values():
            if isinstance(variable, msgspec.msgpack.Decoder):
                yield variable.type
    elif type(value) is dict:
        for item in value.values():
            if isbuiltin(item):
                yield from _find_decoded_types(item)


def find_decoder_types() -> list[Any]:
    return [each for value in _find_globals() for each in _find_decoded_types(value)]


def find_value_types() -> list[Any]:
    """Return the types that are stored, hashed or sent as messages."""
    types: list[Any] = [*Write.__args__, *Outcome.__args__, *find_decoder_types()]
    for value in _find_globals():
        is_encoded = isinstance(value, type) and issubclass(value, EncodedStruct) and value is not EncodedStruct
        if is_encoded and value.__name__ not in LOCAL_CLASSES:  # type: ignore[attr-defined]
            types.append(value)
    return list(dict.fromkeys(types))


def find_call_types() -> list[Any]:
    return list(dict.fromkeys(each for call in find_methods() for each in (call.request_type, call.response_type)))


@functools.cache
def find_classes() -> list[Any]:
    """Return the description of each record and enum in an encoded type, sorted by name."""
    classes = {}
    for root in inspect.multi_type_info([*find_value_types(), *find_call_types()]):
        for info in formats.walk_types(root):
            # The instances of a generic class are described by their arguments.
            if isinstance(info, (*RECORD_TYPES, inspect.EnumType)) and isinstance(info.cls, type):
                classes[info.cls] = info
    return sorted(classes.values(), key=lambda info: info.cls.__name__)


def describe_level(level: int) -> str:
    """Describe the formats that this build writes at a feature level."""
    lines = []
    for info in find_classes():
        if _exists(info.cls.__name__, level):
            lines += _describe_class(info, level)
    for method in find_methods():
        if _exists(method.name, level):
            request = _describe_type(inspect.type_info(method.request_type), level)
            response = _describe_type(inspect.type_info(method.response_type), level)
            lines.append(f"call {method.name}: {request} -> {response}")
    return "\n".join(lines) + "\n"


def _exists(name: str, level: int) -> bool:
    return formats.ADDED_AT_LEVEL.get(name, MIN_FEATURE_LEVEL) <= level


def _describe_class(info: Any, level: int) -> Iterator[str]:
    name = info.cls.__name__
    if isinstance(info, inspect.EnumType):
        yield f"enum {name}"
        yield from (f"  {each.name} = {each.value!r}" for each in info.cls if _exists(f"{name}.{each.name}", level))
        return
    tag = getattr(info, "tag", None)
    yield f"{'array' if is_array(info) else 'map'} {name}" + ("" if tag is None else f", tag {tag!r}")
    for position, field in enumerate(info.fields):
        if _exists(f"{name}.{field.name}", level):
            yield f"  {position} {field.encode_name}: {_describe_type(field.type, level)}{_describe_default(field)}"


def is_array(info: inspect.Type) -> bool:
    return isinstance(info, inspect.NamedTupleType) or (isinstance(info, inspect.StructType) and info.array_like)


def _describe_default(field: inspect.Field) -> str:
    if field.required:
        return ""
    if field.default is msgspec.NODEFAULT:
        return " = (computed)"
    return f" = {formats.encode_json(field.default).decode()}"


def _describe_type(info: inspect.Type, level: int) -> str:
    if isinstance(info, (*RECORD_TYPES, inspect.EnumType)):
        arguments = [_describe_type(inspect.type_info(each), level) for each in getattr(info.cls, "__args__", ())]
        return info.cls.__name__ + (f"[{', '.join(arguments)}]" if arguments else "")
    if isinstance(info, inspect.UnionType):
        names = sorted(_describe_type(member, level) for member in info.types)
        return " | ".join(name for name in names if _exists(name, level))
    if isinstance(info, inspect.TupleType):
        return f"({', '.join(_describe_type(item, level) for item in info.item_types)})"
    if isinstance(info, inspect.CollectionType):
        return f"[{_describe_type(info.item_type, level)}]"
    if isinstance(info, inspect.DictType):
        return f"{{{_describe_type(info.key_type, level)}: {_describe_type(info.value_type, level)}}}"
    options = [f"{name}={value!r}" for name, value in msgspec.structs.asdict(info).items() if value is not None]
    return type(info).__name__.removesuffix("Type").lower() + (f"({', '.join(options)})" if options else "")


def main() -> int:
    target = LEVELS / f"{FEATURE_LEVEL}.txt"
    if target.exists():
        print(f"{target} already exists; delete it only if this level has not been released", file=sys.stderr)
        return 2
    target.write_text(describe_level(FEATURE_LEVEL))
    return 0


if __name__ == "__main__":
    sys.exit(main())
