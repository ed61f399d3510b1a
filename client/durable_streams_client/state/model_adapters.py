"""Conversion between JSON and row models (pydantic, msgspec, dataclasses and ``TypedDict``), without I/O."""

import dataclasses
import json
import re
from collections.abc import Callable, Mapping
from typing import Any, cast, get_origin, get_type_hints, is_typeddict

import msgspec

_MSGSPEC_MISMATCH = re.compile(r"Expected `[\w |]+`, got `\w+`|Object missing required field `\w+`")
_MSGSPEC_FIELD = re.compile(r" - at `\$\.(\w+)[^`]*`$")


def make_parser(model: Any, *, strict: bool) -> Callable[[Any], Any]:
    """Return a function that converts a decoded JSON object to a row. That function may raise any exception.

    Unless ``strict`` is set, a numeric field accepts a string, which is how Postgres Sync writes ``bigint`` and
    ``numeric``. A pydantic model follows its own configuration.
    """
    if model is None:
        return lambda value: value
    if hasattr(model, "model_validate"):  # A pydantic model.
        if model.model_config.get("strict"):  # Strict mode accepts a date as a string only in JSON input.
            return lambda value: model.model_validate_json(json.dumps(value))
        return cast("Callable[[Any], Any]", model.model_validate)
    if isinstance(model, type) or get_origin(model) is not None:
        return lambda value: msgspec.convert(value, model, strict=strict, str_keys=True)
    return cast("Callable[[Any], Any]", model)


def make_decoder(model: Any) -> tuple[Callable[[bytes | msgspec.Raw], Any] | None, bool]:
    """Return a function that decodes JSON text directly to a row, and whether all fields are required.

    The result is ``(None, False)`` if msgspec cannot decode the model directly.
    """
    if isinstance(model, type) and dataclasses.is_dataclass(model):
        no_default = (dataclasses.MISSING, dataclasses.MISSING)
        all_required = all((field.default, field.default_factory) == no_default for field in dataclasses.fields(model))
    elif isinstance(model, type) and issubclass(model, msgspec.Struct) and not model.__struct_config__.array_like:
        all_required = all(field.required for field in msgspec.structs.fields(model))
    else:
        return None, False
    return msgspec.json.Decoder(model, strict=False).decode, all_required


def json_field_names(model: Any) -> Mapping[str, str]:
    """Map each declared field of a model to its name in JSON."""
    if hasattr(model, "model_fields"):
        return {name: field.serialization_alias or field.alias or name for name, field in model.model_fields.items()}
    if isinstance(model, type) and issubclass(model, msgspec.Struct):
        return {field.name: field.encode_name for field in msgspec.structs.fields(model)}
    if dataclasses.is_dataclass(model):
        return {field.name: field.name for field in dataclasses.fields(model)}
    return {name: name for name in get_type_hints(model)} if is_typeddict(model) else {}


def allowed_json_fields(model: Any) -> frozenset[str] | None:
    """Return the JSON names of all fields that a row can have, or None if it can have arbitrary fields."""
    allows_extra = getattr(model, "model_config", {}).get("extra") == "allow"
    return None if allows_extra else frozenset(json_field_names(model).values()) or None


def to_json_value(row: Any) -> Any:
    """Convert a row to a JSON value. Include default values, because readers treat an omitted field as unchanged."""
    if hasattr(row, "model_dump"):
        return row.model_dump(mode="json", by_alias=True)
    if isinstance(row, msgspec.Struct):
        json_value = msgspec.to_builtins(row, str_keys=True)
        if row.__struct_config__.omit_defaults:
            for field in msgspec.structs.fields(row):
                value = getattr(row, field.name)
                if field.encode_name not in json_value and value is not msgspec.UNSET:
                    json_value[field.encode_name] = msgspec.to_builtins(value, str_keys=True)
        return json_value
    return msgspec.to_builtins(row, str_keys=True) if dataclasses.is_dataclass(row) else row


def describe_error(error: Exception) -> str:
    """Describe a validation error. The errors of pydantic are joined on one line."""
    errors = getattr(error, "errors", None)
    if callable(errors):
        details = cast("list[dict[str, Any]]", errors())
        return ", ".join(f"{'.'.join(map(str, detail.get('loc', ())))}: {detail.get('msg', '')}" for detail in details)
    return str(error) or repr(error)


def describe_error_without_values(error: BaseException) -> str:
    """Name the first invalid field and the kind of error. The error's own message can quote a value of the row."""
    errors = getattr(error, "errors", None)
    if callable(errors):
        for detail in errors():
            if location := detail.get("loc"):
                return f"field {location[0]}: {detail.get('type')}"
    if isinstance(error, msgspec.ValidationError):
        mismatch = _MSGSPEC_MISMATCH.match(str(error))
        problem = mismatch[0] if mismatch else "invalid value"
        field = _MSGSPEC_FIELD.search(str(error))
        return f"field {field[1]}: {problem}" if field else problem
    return type(error).__name__
