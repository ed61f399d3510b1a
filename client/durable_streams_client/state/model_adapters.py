"""Rows of whatever library: out of JSON and back, and what their fields are called there. Pure."""

import dataclasses
import json
from collections.abc import Callable, Mapping
from typing import Any, cast, get_origin, get_type_hints, is_typeddict

import msgspec


def reader(model: Any) -> Callable[[Any], Any]:
    """What makes a row out of an object of JSON; it raises what it likes."""
    if model is None:
        return lambda value: value
    if hasattr(model, "model_validate"):  # pydantic's
        if model.model_config.get("strict"):  # Strict of JSON: a date is text there, and of Python it is not.
            return lambda value: model.model_validate_json(json.dumps(value))
        return cast("Callable[[Any], Any]", model.model_validate)
    if isinstance(model, type) or get_origin(model) is not None:
        return lambda value: msgspec.convert(value, model, str_keys=True)
    return cast("Callable[[Any], Any]", model)


def decoder(model: Any) -> tuple[Callable[[bytes | msgspec.Raw], Any] | None, bool]:
    """What makes a row out of JSON at once, if msgspec does; and whether none can be without all its fields."""
    if isinstance(model, type) and dataclasses.is_dataclass(model):
        given = (dataclasses.MISSING, dataclasses.MISSING)
        is_whole = all((each.default, each.default_factory) == given for each in dataclasses.fields(model))
    elif isinstance(model, type) and issubclass(model, msgspec.Struct) and not model.__struct_config__.array_like:
        is_whole = all(each.required for each in msgspec.structs.fields(model))
    else:
        return None, False
    return msgspec.json.Decoder(model).decode, is_whole


def fields(model: Any) -> Mapping[str, str]:
    """How JSON calls each field of a model, as far as it says which it has."""
    if hasattr(model, "model_fields"):
        return {name: each.serialization_alias or each.alias or name for name, each in model.model_fields.items()}
    if isinstance(model, type) and issubclass(model, msgspec.Struct):
        return {each.name: each.encode_name for each in msgspec.structs.fields(model)}
    if dataclasses.is_dataclass(model):
        return {each.name: each.name for each in dataclasses.fields(model)}
    return {name: name for name in get_type_hints(model)} if is_typeddict(model) else {}


def all_fields(model: Any) -> frozenset[str] | None:
    """What JSON calls all that a row can have; None: it can have anything."""
    is_open = getattr(model, "model_config", {}).get("extra") == "allow"
    return None if is_open else frozenset(fields(model).values()) or None


def plain(row: Any) -> Any:
    """A row as JSON has it, with all its fields: who reads it keeps those that it does not name."""
    if hasattr(row, "model_dump"):
        return row.model_dump(mode="json", by_alias=True)
    if isinstance(row, msgspec.Struct):
        found = msgspec.to_builtins(row)
        if row.__struct_config__.omit_defaults:
            for each in msgspec.structs.fields(row):
                value = getattr(row, each.name)
                if each.encode_name not in found and value is not msgspec.UNSET:
                    found[each.encode_name] = msgspec.to_builtins(value)
        return found
    return msgspec.to_builtins(row) if dataclasses.is_dataclass(row) else row


def words(error: Exception) -> str:
    """What is wrong with a value, of pydantic in one line."""
    errors = getattr(error, "errors", None)
    if callable(errors):
        each = cast("list[dict[str, Any]]", errors())
        return ", ".join(f"{'.'.join(map(str, one.get('loc', ())))}: {one.get('msg', '')}" for one in each)
    return str(error) or repr(error)
