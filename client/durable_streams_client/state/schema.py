"""What kinds of rows a stream has: each with a type, a model, and what its rows are known by. Pure."""

from collections.abc import Callable, Mapping
from typing import Any, ClassVar, Generic, TypeVar

import msgspec

from durable_streams_client.errors import InvalidRowError
from durable_streams_client.state import model_adapters
from durable_streams_client.state.events import Message, change
from durable_streams_client.state.rows import GONE

T = TypeVar("T")


class Collection(Generic[T]):
    """Rows of one kind.

    ::

        users = Collection("user", User, key="id")

    The model is a class of pydantic, a dataclass, a ``msgspec.Struct`` or a ``TypedDict``; or a function that returns
    what an object of JSON is, or raises ValueError. Without one, rows are what JSON says.
    """

    def __init__(self, type_: str, model: type[T] | Callable[[Any], T] | None = None, *, key: str) -> None:
        """``type_`` is how events call them; ``key`` the field that names a row, as the model calls it."""
        if not type_ or not key:
            raise ValueError("a collection has a type and a key, and neither is empty")
        self.type = type_
        self.key = key
        self._model = model
        self._key = model_adapters.fields(model).get(key, key)
        """As JSON calls it."""
        self._all = model_adapters.all_fields(model)
        self._read = model_adapters.reader(model)
        self._decode, self._is_whole = model_adapters.decoder(model)

    def __repr__(self) -> str:
        return f"Collection({self.type!r}, {self._model!r}, key={self.key!r})"

    def insert(self, row: T, *, key: str | None = None, headers: Message | None = None) -> Message:
        """The event that a row is new. Raises InvalidRowError, as all of these."""
        return self._written("insert", row, key, None, headers)

    def update(
        self, row: T, *, key: str | None = None, old: T | None = None, headers: Message | None = None
    ) -> Message:
        """The event that a row is another one now."""
        return self._written("update", row, key, old, headers)

    def upsert(self, row: T, *, key: str | None = None, headers: Message | None = None) -> Message:
        """The event that a row is this, be it new or not."""
        return self._written("upsert", row, key, None, headers)

    def delete(self, row: T | str, *, headers: Message | None = None) -> Message:
        """The event that a row is gone, by itself or by its key."""
        if isinstance(row, str):
            return change("delete", self.type, row, headers=headers)
        plain = self._plain(row, "delete")
        return change("delete", self.type, self._key_of(plain, None), None, plain, headers)

    def after(self, before: Any, key: str, value: Any) -> T:
        """What a row is after an event with this value; ``before``: what it was, or ``GONE``.

        The key of the event is that of the row, whatever the value says. A value may be JSON, as ``msgspec.Raw``: rows
        that msgspec makes are made of it without a dictionary between, as long as nothing of ``before`` stays.

        Raises:
            InvalidRowError: it is none of this collection.
        """
        if type(value) is msgspec.Raw:
            if self._decode is not None and (before is GONE or self._is_whole):
                try:
                    row: T | None = self._decode(value)
                except Exception:  # Below it is said what is wrong.
                    row = None
                if row is not None and str(getattr(row, self.key)) == key:
                    return row
            value = msgspec.json.decode(value)
        if type(value) is not dict:
            raise InvalidRowError("its value is no object")
        if before is not GONE and (self._all is None or not self._all <= value.keys()):
            value = {**model_adapters.plain(before), **value}
        if str(value.get(self._key)) != key:
            value = {**value, self._key: key}
        return self.read(value)

    def read(self, value: Any) -> T:
        """A row out of JSON. Raises InvalidRowError."""
        try:
            row: T = self._read(value)
        except Exception as error:  # A function of a user may raise anything.
            raise InvalidRowError(model_adapters.words(error)) from error
        if row is None:
            raise InvalidRowError("its model says None")
        return row

    def plain(self, row: T) -> Any:
        """A row as JSON has it."""
        return model_adapters.plain(row)

    def _written(self, operation: Any, row: T, key: str | None, old: T | None, headers: Message | None) -> Message:
        plain = self._plain(row, operation)
        before = self._plain(old, operation) if old is not None else None
        return change(operation, self.type, self._key_of(plain, key), plain, before, headers)

    def _plain(self, row: T, operation: str) -> Any:
        plain = model_adapters.plain(row)
        try:
            self.read(plain)
        except InvalidRowError as error:
            raise InvalidRowError(f"{operation} of {self.type}: {error}") from None
        return plain

    def _key_of(self, plain: Any, key: str | None) -> str:
        found = key if key is not None else plain.get(self._key) if isinstance(plain, dict) else None
        if found is None or found == "":
            raise InvalidRowError(f"a row of {self.type} has no {self.key}, which it is known by: give key=")
        return str(found)


class StateSchema:
    """The collections of a stream, as attributes of a class.

    ::

        class Room(StateSchema):
            users = Collection("user", User, key="id")
            messages = Collection("message", Message, key="id")
    """

    collections: ClassVar[Mapping[str, Collection[Any]]] = {}
    """By name."""

    def __init_subclass__(cls) -> None:
        found = {name: each for base in reversed(cls.__mro__) for name, each in vars(base).items() if _is_one(each)}
        types = [each.type for each in found.values()]
        if twice := {each for each in types if types.count(each) > 1}:
            raise TypeError(f"{cls.__name__} has two collections of type {', '.join(sorted(twice))}")
        cls.collections = found


def _is_one(value: object) -> bool:
    return isinstance(value, Collection)
