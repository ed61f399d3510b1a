"""Schemas: the type, model and primary key of each collection in a stream. No I/O."""

from collections.abc import Callable, Mapping
from typing import Any, ClassVar

import msgspec

from durable_streams_client.errors import InvalidRowError
from durable_streams_client.state import model_adapters
from durable_streams_client.state.events import Message, build_change
from durable_streams_client.state.rows import MISSING


class Collection[T]:
    """The definition of one type of row, and a factory for its change events.

    ::

        users = Collection("user", User, key="id")
    """

    def __init__(self, type_: str, model: type[T] | Callable[[Any], T] | None = None, *, key: str) -> None:
        """Define a collection.

        Args:
            type_: The ``type`` field of the collection's events.
            model: A pydantic model, a dataclass, a ``msgspec.Struct`` or a ``TypedDict``; or a function that converts a
                decoded JSON object to a row and raises ValueError if it is invalid. If None, rows are plain ``dict``
                objects.
            key: The name of the primary key field in the model (not its JSON alias).

        Raises:
            ValueError: ``type_`` or ``key`` is empty.
        """
        if not type_ or not key:
            raise ValueError("a collection's type and key must not be empty")
        self.type = type_
        self.key = key
        self._model = model
        self._json_key = model_adapters.json_field_names(model).get(key, key)
        """The JSON name of the primary key field."""
        self._json_fields = model_adapters.allowed_json_fields(model)
        self._parse: Callable[[Any], T] = model_adapters.make_parser(model, strict=False)
        self._parse_strictly = model_adapters.make_parser(model, strict=True)
        """The check of outgoing rows. They are written as they are, and other readers may not convert them."""
        self._decode, self._all_required = model_adapters.make_decoder(model)

    def __repr__(self) -> str:
        return f"Collection({self.type!r}, {self._model!r}, key={self.key!r})"

    def insert(self, row: T, *, key: str | None = None, headers: Message | None = None) -> Message:
        """Build an event that inserts a row.

        Args:
            row: The new row.
            key: The row's key. Defaults to the value of its primary key field.
            headers: Extra event headers.

        Returns:
            The event, for ``StreamDB.write`` or ``Stream.append``.

        Raises:
            InvalidRowError: The row does not match the model, or it has no key.
        """
        return self._build_event("insert", row, key, None, headers)

    def update(
        self, row: T, *, key: str | None = None, old: T | None = None, headers: Message | None = None
    ) -> Message:
        """Build an event that updates a row.

        Args:
            row: The new value of the row.
            key: The row's key. Defaults to the value of its primary key field.
            old: The previous value, which is stored as ``old_value``. It is not compared with the current row.
            headers: Extra event headers.

        Returns:
            The event, for ``StreamDB.write`` or ``Stream.append``.

        Raises:
            InvalidRowError: ``row`` or ``old`` does not match the model, or the row has no key.
        """
        return self._build_event("update", row, key, old, headers)

    def upsert(self, row: T, *, key: str | None = None, headers: Message | None = None) -> Message:
        """Build an event that inserts a row, or updates it if it exists.

        Args:
            row: The new value of the row.
            key: The row's key. Defaults to the value of its primary key field.
            headers: Extra event headers.

        Returns:
            The event, for ``StreamDB.write`` or ``Stream.append``.

        Raises:
            InvalidRowError: The row does not match the model, or it has no key.
        """
        return self._build_event("upsert", row, key, None, headers)

    def delete(self, row: T | str, *, headers: Message | None = None) -> Message:
        """Build an event that deletes a row.

        Args:
            row: The row's key, or the row itself, which is then stored as ``old_value``.
            headers: Extra event headers.

        Returns:
            The event, for ``StreamDB.write`` or ``Stream.append``.

        Raises:
            InvalidRowError: The row does not match the model, or it has no key.
        """
        if isinstance(row, str):
            return build_change("delete", self.type, row, headers=headers)
        json_value = self._dump_validated(row, "delete")
        return build_change("delete", self.type, self._resolve_key(json_value, None), None, json_value, headers)

    def merge(self, current: Any, key: str, value: Any) -> T:
        """Merge an event's value into a row. Fields that the value omits are kept.

        Args:
            current: The current row, or ``rows.MISSING`` if there is none.
            key: The event's key. It overrides the primary key field of ``value``.
            value: The event's value, either decoded or as ``msgspec.Raw``. A raw value is decoded directly to a
                dataclass or struct if no field of the current row has to be kept.

        Returns:
            The new row.

        Raises:
            InvalidRowError: The result does not match the model.
        """
        if type(value) is msgspec.Raw:
            if self._decode is not None and (current is MISSING or self._all_required):
                try:
                    row: T | None = self._decode(value)
                except Exception:  # The slow path below reports the error.
                    row = None
                if row is not None and str(getattr(row, self.key)) == key:
                    return row
            value = msgspec.json.decode(value)
        if type(value) is not dict:
            raise InvalidRowError("value is not a JSON object")
        if current is not MISSING and (self._json_fields is None or not self._json_fields <= value.keys()):
            value = {**model_adapters.to_json_value(current), **value}
        if str(value.get(self._json_key)) != key:
            value = {**value, self._json_key: key}
        return self.parse_row(value)

    def parse_row(self, value: Any) -> T:
        """Validate a JSON value and convert it to a row.

        Args:
            value: A decoded JSON object.

        Returns:
            An instance of the model.

        Raises:
            InvalidRowError: The value does not match the model.
        """
        return _run_parser(self._parse, value)

    def dump_row(self, row: T) -> Any:
        """Convert a row to its JSON form.

        Args:
            row: An instance of the model.

        Returns:
            A JSON-serializable value with all fields, including those that have their default value.
        """
        return model_adapters.to_json_value(row)

    def _build_event(self, operation: Any, row: T, key: str | None, old: T | None, headers: Message | None) -> Message:
        json_value = self._dump_validated(row, operation)
        old_value = self._dump_validated(old, operation) if old is not None else None
        return build_change(operation, self.type, self._resolve_key(json_value, key), json_value, old_value, headers)

    def _dump_validated(self, row: T, operation: str) -> Any:
        json_value = model_adapters.to_json_value(row)
        try:
            _run_parser(self._parse_strictly, json_value)
        except InvalidRowError as error:
            raise InvalidRowError(f"{operation} of {self.type}: {error}") from None
        return json_value

    def _resolve_key(self, json_value: Any, key: str | None) -> str:
        resolved = key
        if resolved is None and isinstance(json_value, dict):
            resolved = json_value.get(self._json_key)
        if resolved is None or resolved == "":
            raise InvalidRowError(f"{self.type} row has no value for its key field {self.key!r}; set it or pass key=")
        return str(resolved)


class StateSchema:
    """The base class for schemas. Declare each collection of the stream as a class attribute.

    ::

        class Room(StateSchema):
            users = Collection("user", User, key="id")
            messages = Collection("message", Message, key="id")
    """

    collections: ClassVar[Mapping[str, Collection[Any]]] = {}
    """The collections, by attribute name. Their types must be unique."""

    def __init_subclass__(cls) -> None:
        collections = {
            name: value for base in reversed(cls.__mro__) for name, value in vars(base).items() if _is_collection(value)
        }
        types = [collection.type for collection in collections.values()]
        if duplicates := {type_ for type_ in types if types.count(type_) > 1}:
            raise TypeError(f"{cls.__name__} has more than one collection of type {', '.join(sorted(duplicates))}")
        cls.collections = collections


def _run_parser[T](parse: Callable[[Any], T], value: Any) -> T:
    try:
        row = parse(value)
    except Exception as error:  # A user-supplied model function may raise any exception.
        raise InvalidRowError(model_adapters.describe_error(error)) from error
    if row is None:
        raise InvalidRowError("the model function returned None")
    return row


def _is_collection(value: object) -> bool:
    return isinstance(value, Collection)
