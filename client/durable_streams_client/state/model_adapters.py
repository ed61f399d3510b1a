"""Conversion between JSON and row models (pydantic, msgspec, dataclasses and ``TypedDict``), without I/O."""

import dataclasses
import json
from collections.abc import Callable, Mapping
from typing import Any, cast, get_origin, get_type_hints, is_typeddict

import msgspec


def reader(model: Any) -> Callable[[Any], Any]:
    """Return a function that converts a decoded JSON object to a row. That function may raise any exception."""
    if model is None:
        return lambda value: value
    if hasattr(model, "model_validate"):  # A pydantic model.
        if model.model_config.get("strict"):  # Strict mode accepts a date as a string only in JSON input.
            return lambda value: model.model_validate_json(json.dumps(value))
        return cast("Callable[[Any], Any]", model.model_validate)
    if isinstance(model, type) or get_origin(model) is not None:
        return lambda value: msgspec.convert(value, model, str_keys=True)
    return cast("Callable[[Any], Any]", model)


def decoder(model: Any) -> tuple[Callable[[bytes | msgspec.Raw], Any] | None, bool]:
    """Return a function that decodes JSON text directly to a row, and whether all fields are required.

    The result is ``(None, False)`` if msgspec cannot decode the model directly.
    """
    if isinstance(model, type) and dataclasses.is_dataclass(model):
        given = (dataclasses.MISSING, dataclasses.MISSING)
        is_whole = all((each.default, each.default_factory) == given for each in dataclasses.fields(model))
    elif isinstance(model, type) and issubclass(model, msgspec.Struct) and not model.__struct_config__.array_like:
        is_whole = all(each.required for each in msgspec.structs.fields(model))
    else:
        return None, False
    return msgspec.json.Decoder(model).decode, is_whole


def fields(model: Any) -> Mapping[str, str]:
    """Map each declared field of a model to its name in JSON."""
    if hasattr(model, "model_fields"):
        return {name: each.serialization_alias or each.alias or name for name, each in model.model_fields.items()}
    if isinstance(model, type) and issubclass(model, msgspec.Struct):
        return {each.name: each.encode_name for each in msgspec.structs.fields(model)}
    if dataclasses.is_dataclass(model):
        return {each.name: each.name for each in dataclasses.fields(model)}
    return {name: name for name in get_type_hints(model)} if is_typeddict(model) else {}


def all_fields(model: Any) -> frozenset[str] | None:
    """Return the JSON names of all fields that a row can have, or None if it can have arbitrary fields."""
    is_open = getattr(model, "model_config", {}).get("extra") == "allow"
    return None if is_open else frozenset(fields(model).values()) or None


def plain(row: Any) -> Any:
    """Convert a row to a JSON value. Default values are included, because readers keep omitted fields unchanged."""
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
    """Describe a validation error. The errors of pydantic are joined on one line."""
    errors = getattr(error, "errors", None)
    if callable(errors):
        each = cast("list[dict[str, Any]]", errors())
        return ", ".join(f"{'.'.join(map(str, one.get('loc', ())))}: {one.get('msg', '')}" for one in each)
    return str(error) or repr(error)
