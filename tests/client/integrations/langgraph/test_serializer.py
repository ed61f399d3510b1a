"""The default serializer loads what LangGraph's serializer writes, and calls no function that a checkpoint names."""

import enum
import pickle
import re
import sys
from collections import deque
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple
from uuid import UUID

import ormsgpack
import pytest
from langchain_core.messages import AIMessage
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.serde import jsonplus
from langgraph.store.base import SearchItem
from pydantic import BaseModel, SecretBytes, SecretStr

from durable_streams_client import sync
from durable_streams_client.integrations.langgraph import DurableStreamsSaver, serializer

THREAD: Any = {"configurable": {"thread_id": "t", "checkpoint_ns": ""}}
NOW = datetime(2026, 1, 2, tzinfo=UTC)


class Size(enum.Enum):
    LARGE = "large"


class Point(NamedTuple):
    x: int


class Tags(frozenset[str]):
    pass


class Customer(BaseModel):
    class Tier(enum.Enum):
        GOLD = "gold"

    tier: Tier


class Ticket(BaseModel):
    """A model whose nested classes have the names of other objects in this module."""

    class Launcher(enum.Enum):
        LOW = "low"

    class Detail(BaseModel):
        class Forger(enum.Enum):
            NONE = "none"

        forger: Forger

    launcher: Launcher
    detail: Detail


@dataclass
class Order:
    content: Any

    @classmethod
    def construct(cls, path: str) -> None:
        Path(path).mkdir()


class Plain:
    def __init__(self, path: str) -> None:
        Path(path).mkdir()


class Launcher(Plain):
    pass


class Forger(jsonplus.JsonPlusSerializer):
    """A serializer that stores the given encoding in place of each value that contains the key ``forged``."""

    def __init__(self, encoded: tuple[str, bytes]) -> None:
        super().__init__()
        self._encoded = encoded

    def dumps_typed(self, obj: Any) -> tuple[str, bytes]:
        return self._encoded if "forged" in obj else super().dumps_typed(obj)


def extension(code: int, content: Any) -> ormsgpack.Ext:
    return ormsgpack.Ext(code, ormsgpack.packb(content, option=ormsgpack.OPT_NON_STR_KEYS))


def pack(code: int, content: Any) -> tuple[str, bytes]:
    return "msgpack", ormsgpack.packb(extension(code, content))


@pytest.fixture
def serde(client: sync.Client) -> Any:
    return DurableStreamsSaver(client).serde


def test_loads_data_with_its_types(serde: Any) -> None:
    values = [
        *(None, b"a", bytearray(b"a"), {1: [2.5]}, {1}, deque([1]), Decimal("1.5"), Path("a/b"), UUID(int=1)),
        *(NOW, date(2026, 1, 2), time(1, tzinfo=UTC), timedelta(1), IPv4Address(1), re.compile("a")),
        *(AIMessage("hi"), SecretStr("a"), SecretBytes(b"a"), SearchItem(("a",), "k", {}, NOW, NOW)),
        *(Size.LARGE, Point(1), Tags("a"), Order([Size.LARGE, Order(Point(1))]), Customer(tier=Customer.Tier.GOLD)),
    ]
    for value in values:
        encoded = jsonplus.JsonPlusSerializer().dumps_typed(value)
        assert serde.dumps_typed(value) == encoded
        loaded = serde.loads_typed(encoded)
        assert (type(loaded), loaded) == (type(value), value)


def test_loads_a_nested_class_whose_name_is_also_in_its_module(serde: Any) -> None:
    ticket = Ticket(launcher=Ticket.Launcher.LOW, detail=Ticket.Detail(forger=Ticket.Detail.Forger.NONE))
    assert serde.loads_typed(jsonplus.JsonPlusSerializer().dumps_typed(ticket)) == ticket


def test_does_not_call_the_namesake_of_a_nested_class(serde: Any, tmp_path: Path) -> None:
    path = str(tmp_path / "created")
    assert serde.loads_typed(pack(jsonplus.EXT_CONSTRUCTOR_SINGLE_ARG, [__name__, "Launcher", path])) == path
    assert not Path(path).exists()


def test_refuses_every_encoding_of_a_call(serde: Any, tmp_path: Path) -> None:
    path = str(tmp_path / "created")
    mkdir = extension(jsonplus.EXT_CONSTRUCTOR_SINGLE_ARG, ["os", "mkdir", path])
    computed_name = extension(jsonplus.EXT_CONSTRUCTOR_SINGLE_ARG, [__name__, "Missing", "mkdir"])
    forged = [
        pack(jsonplus.EXT_CONSTRUCTOR_SINGLE_ARG, ["os", "mkdir", path]),
        pack(jsonplus.EXT_CONSTRUCTOR_SINGLE_ARG, {0: "os", 1: "mkdir", 2: path}),
        pack(jsonplus.EXT_CONSTRUCTOR_SINGLE_ARG, ["os", computed_name, path]),
        pack(jsonplus.EXT_CONSTRUCTOR_SINGLE_ARG, [__name__, "Plain", path]),
        pack(jsonplus.EXT_CONSTRUCTOR_SINGLE_ARG, ["builtins", "set", [mkdir]]),
        pack(jsonplus.EXT_CONSTRUCTOR_POS_ARGS, ["os", "mkdir", [path]]),
        pack(jsonplus.EXT_CONSTRUCTOR_POS_ARGS, ["enum", "Enum", ["Created", "A"]]),
        pack(jsonplus.EXT_CONSTRUCTOR_KW_ARGS, ["os", "mkdir", {"path": path}]),
        pack(jsonplus.EXT_CONSTRUCTOR_KW_ARGS, [__name__, "Order", {"content": {1: [mkdir]}}]),
        pack(jsonplus.EXT_METHOD_SINGLE_ARG, [__name__, "Order", path, "construct"]),
        pack(jsonplus.EXT_METHOD_SINGLE_ARG, [__name__, "Order", path, "fromisoformat"]),
        pack(jsonplus.EXT_PYDANTIC_V1, [__name__, "Order", {"path": path}]),
        pack(jsonplus.EXT_PYDANTIC_V2, ["os", "mkdir", {"path": path}, "model_validate_json"]),
        pack(jsonplus.EXT_NUMPY_ARRAY, [mkdir, [], "C", b""]),
        pack(jsonplus.EXT_DELTA_SNAPSHOT, [mkdir]),
        ("json", b'{"lc": 1, "type": "secret", "id": ["PATH"]}'),
        ("pickle", pickle.dumps(1)),
    ]
    for encoded in forged:
        with pytest.raises(ValueError, match=r"cannot load a checkpoint.*serde"):
            serde.loads_typed(encoded)
    assert not Path(path).exists()


def test_imports_no_module(serde: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "unimported.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    lazy = ModuleType("lazy")
    lazy.__getattr__ = lambda name: __import__(name)  # noqa: PLW0108
    monkeypatch.setitem(sys.modules, "lazy", lazy)
    with pytest.raises(ValueError, match=r"'unimported\.Order' is not imported.*serde"):
        serde.loads_typed(pack(jsonplus.EXT_CONSTRUCTOR_KW_ARGS, ["unimported", "Order", {}]))
    with pytest.raises(ValueError, match="not a data class"):
        serde.loads_typed(pack(jsonplus.EXT_CONSTRUCTOR_KW_ARGS, ["lazy", "unimported", {}]))
    assert "unimported" not in sys.modules


@pytest.fixture
def shop_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a package that is on the search path, and whose modules fail if they are imported."""
    package = tmp_path / "shop"
    (package / "namespace").mkdir(parents=True)
    (package / "emptied" / "__pycache__").mkdir(parents=True)
    for name in ("__init__.py", "schemas.py", "namespace/schemas.py"):
        (package / name).write_text("raise SystemExit('imported')")
    monkeypatch.syspath_prepend(tmp_path)
    return package


@pytest.mark.parametrize("is_package_imported", [False, True])
def test_loads_plain_data_only_if_module_is_gone(
    serde: Any, shop_package: Path, monkeypatch: pytest.MonkeyPatch, is_package_imported: bool
) -> None:
    if is_package_imported:
        package = ModuleType("shop")
        package.__path__ = [str(shop_package)]
        monkeypatch.setitem(sys.modules, "shop", package)
    gone = ["gone", "gone.models", "shop.models", "shop.emptied", "shop.namespace.models", "shop.schemas.os", ".os", ""]
    for module in gone:
        for code in (jsonplus.EXT_CONSTRUCTOR_KW_ARGS, jsonplus.EXT_PYDANTIC_V2):
            assert serde.loads_typed(pack(code, [module, "Order", {"item": "lamp"}])) == {"item": "lamp"}
    for module in ("shop.schemas", "shop.namespace.schemas"):
        with pytest.raises(ValueError, match="is not imported"):
            serde.loads_typed(pack(jsonplus.EXT_PYDANTIC_V2, [module, "Order", {}]))


@pytest.mark.parametrize("place", ["checkpoint", "value", "metadata", "write"])
def test_checks_every_part_of_a_checkpoint(client: sync.Client, tmp_path: Path, place: str) -> None:
    path = tmp_path / "created"
    parts: Any = {"checkpoint": {}, "value": {}, "metadata": {}, "write": {}, place: {"forged": 1}}
    forger = Forger(pack(jsonplus.EXT_CONSTRUCTOR_SINGLE_ARG, ["os", "mkdir", str(path)]))
    writer = DurableStreamsSaver(client, serde=forger)
    checkpoint = {**empty_checkpoint(), "channel_values": {"a": parts["value"]}, "channel_versions": {"a": 1}}
    stored = writer.put(THREAD, checkpoint | parts["checkpoint"], parts["metadata"], {"a": 1})
    writer.put_writes(stored, [("a", parts["write"])], "task")
    with pytest.raises(ValueError, match=r"'os\.mkdir' is not a data class"):
        DurableStreamsSaver(client).get_tuple(THREAD)
    assert not path.exists()


def test_strict_mode_keeps_langgraph_serializer(client: sync.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serializer, "STRICT_MSGPACK_ENABLED", True)
    assert type(DurableStreamsSaver(client).serde) is jsonplus.JsonPlusSerializer
