"""The default serializer, which loads data and never calls a function that a checkpoint names.

LangGraph stores an object as a msgpack extension that holds a module, a name and arguments. To load it, LangGraph
imports the module and calls the name. This serializer checks all names first, and allows LangGraph only those.
"""

import dataclasses
import importlib.util
import sys
from collections.abc import Iterator
from datetime import datetime
from enum import Enum
from importlib.machinery import PathFinder
from typing import Any

import ormsgpack
from langgraph.checkpoint.serde import jsonplus
from langgraph.checkpoint.serde._msgpack import SAFE_MSGPACK_TYPES, STRICT_MSGPACK_ENABLED  # They have no public name.
from langgraph.checkpoint.serde.base import SerializerProtocol

_PLAIN_ENCODINGS = ("null", "bytes", "bytearray")
_CALL_CODES = (
    jsonplus.EXT_CONSTRUCTOR_SINGLE_ARG,
    jsonplus.EXT_CONSTRUCTOR_POS_ARGS,
    jsonplus.EXT_CONSTRUCTOR_KW_ARGS,
    jsonplus.EXT_METHOD_SINGLE_ARG,
    jsonplus.EXT_PYDANTIC_V1,
    jsonplus.EXT_PYDANTIC_V2,
)
_DUMP_METHODS = {jsonplus.EXT_PYDANTIC_V1: "dict", jsonplus.EXT_PYDANTIC_V2: "model_dump"}
"""The method that makes LangGraph store an object as a model. Loading a model can call its ``construct`` method."""
_DATA_BASES = SAFE_MSGPACK_TYPES | {
    ("pydantic.main", "BaseModel"),
    ("pydantic.types", "Secret"),
    ("pydantic.types", "SecretBytes"),
    ("pydantic.types", "SecretStr"),
    ("pydantic.v1.main", "BaseModel"),
    ("pydantic.v1.types", "SecretField"),
}
"""The classes whose subclasses are data, by module and name."""


class DataSerializer(SerializerProtocol):
    """The default serializer of ``DurableStreamsSaver``. It writes LangGraph's format, and loads only data.

    It loads LangGraph's safe types, such as messages, dates, sets and paths. From modules that are already imported, it
    also loads their subclasses, dataclasses, enums, named tuples, and Pydantic's models and secrets. Their constructors
    and validators run. An object loads as plain data if its module no longer exists, or if its class is not at the top
    level of that module.
    """

    def dumps_typed(self, obj: Any) -> tuple[str, bytes]:
        """Serialize a value.

        Args:
            obj: The value.

        Returns:
            The name of the encoding, and the encoded value.
        """
        encoded: tuple[str, bytes] = jsonplus.JsonPlusSerializer().dumps_typed(obj)
        return encoded

    def loads_typed(self, data: tuple[str, bytes]) -> Any:
        """Load a value.

        Args:
            data: The result of ``dumps_typed``.

        Returns:
            The value.

        Raises:
            ValueError: The value names a function, another kind of class, or a module that exists but is not
                imported, or it has another encoding, such as pickle.
        """
        encoding, payload = data
        classes = set()
        if encoding == "msgpack":
            classes = {(call[0], call[1]) for code, call in _find_calls(payload) if _check_call(code, call)}
        elif encoding not in _PLAIN_ENCODINGS:
            raise _refuse(f"it has the encoding {encoding!r:.200}")
        return jsonplus.JsonPlusSerializer(allowed_msgpack_modules=classes).loads_typed(data)


def create_default_serializer() -> SerializerProtocol:
    """Return a ``DataSerializer``, unless ``LANGGRAPH_STRICT_MSGPACK`` selects LangGraph's shorter list of classes."""
    serializer: SerializerProtocol = jsonplus.JsonPlusSerializer() if STRICT_MSGPACK_ENABLED else DataSerializer()
    return serializer


def _find_calls(payload: bytes) -> Iterator[tuple[int, Any]]:
    """Yield the code and content of each extension that describes a call, at any depth, without making the call."""
    extensions: list[tuple[int, bytes]] = []

    def unpack(packed: bytes) -> Any:
        return ormsgpack.unpackb(
            packed, ext_hook=lambda code, data: extensions.append((code, data)), option=ormsgpack.OPT_NON_STR_KEYS
        )

    unpack(payload)
    while extensions:
        code, packed = extensions.pop()
        content = unpack(packed)
        if code in _CALL_CODES:
            yield code, content


def _check_call(code: int, call: Any) -> bool:
    """Return True if LangGraph may make the call, or False if there is no such class and it must return the arguments.

    Raises:
        ValueError: The call is not known to construct data.
    """
    match call:
        case [str(module), str(name), _, *method]:
            target = f"{module}.{name}"
        case _:
            raise _refuse("an object has no module and class name")
    remedy = "If you trust it, pass serde=JsonPlusSerializer(allowed_msgpack_modules=[...]) with all of your classes"
    is_method = code == jsonplus.EXT_METHOD_SINGLE_ARG
    if is_method and method != ["fromisoformat"]:
        raise _refuse(f"it calls a method of {target!r:.200}")
    if not is_method and (module, name) in SAFE_MSGPACK_TYPES:
        return True
    if sys.modules.get(module) is None:
        if not _module_exists(module):
            return False  # The class has moved with its module.
        raise _refuse(
            f"the module of {target!r:.200} is not imported", "Import it first, or pass a serde that allows the class"
        )
    members = vars(sys.modules[module])  # getattr would run the module's __getattr__, which can import other modules.
    if name not in members and "__getattr__" not in members:
        return False  # The class is nested, local or removed. A Pydantic model that contains it converts the data.
    if _is_data_class(members.get(name), code):
        return True
    if _is_shadowed_nested_class(module, name):
        return False
    raise _refuse(f"{target!r:.200} is not a data class", remedy)


def _module_exists(module: str) -> bool:
    """Return whether a module has code that could be imported, without importing it or its packages."""
    parts = module.split(".")
    if "" in parts:
        return False
    search_path: list[str] = []
    has_code = False
    for index, part in enumerate(parts):
        imported = sys.modules.get(".".join(parts[: index + 1]))
        if imported is not None:
            search_path = list(vars(imported).get("__path__", ()))
            continue
        # With a dotted name, both functions need the parent package to be imported.
        spec = importlib.util.find_spec(part) if index == 0 else PathFinder.find_spec(part, search_path)
        if spec is None:
            return False
        search_path = list(spec.submodule_search_locations or ())
        has_code = spec.origin is not None  # A removed package can leave a directory that has only __pycache__.
    return has_code


def _is_shadowed_nested_class(module: str, name: str) -> bool:
    """Return whether ``name`` is a nested class of the module, whose top level has no data class of that name.

    LangGraph stores only the last part of a name, so the enum ``Event.Type`` looks like an imported ``typing.Type``.
    """
    members = vars(sys.modules[module])
    if _is_data_class(members.get(name), jsonplus.EXT_CONSTRUCTOR_KW_ARGS):
        return False  # Another object in the payload could get the name allowed for every kind of call.
    seen: set[int] = set()
    candidates = list(members.values())
    while candidates:
        cls = candidates.pop()
        if not issubclass(type(cls), type) or cls.__module__ != module or id(cls) in seen:
            continue
        if cls.__qualname__.endswith(f".{name}"):
            return True
        seen.add(id(cls))
        candidates.extend(vars(cls).values())
    return False


def _is_data_class(cls: object, code: int) -> bool:
    if not isinstance(cls, type):
        return False
    if code == jsonplus.EXT_METHOD_SINGLE_ARG:
        return issubclass(cls, datetime)
    if code in _DUMP_METHODS and not hasattr(cls, _DUMP_METHODS[code]):
        return False
    if issubclass(cls, Enum):
        return bool(cls.__members__)  # Calling an enum without members creates a class.
    if issubclass(cls, tuple) and hasattr(cls, "_asdict"):
        return True
    return dataclasses.is_dataclass(cls) or any((base.__module__, base.__name__) in _DATA_BASES for base in cls.__mro__)


def _refuse(cause: str, remedy: str = "If you trust it, pass the serializer that wrote it as serde") -> ValueError:
    return ValueError(f"cannot load a checkpoint, because {cause}. {remedy}")
