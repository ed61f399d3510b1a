"""No format changes without a new feature level, and every decoder rejects what it does not know."""

import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from msgspec import inspect

from durable_streams_cluster.common.errors import UnknownFormat
from durable_streams_cluster.common.formats import (
    ADDED_AT_LEVEL,
    MIN_FEATURE_LEVEL,
    RECORD_TYPES,
    decode_msgpack,
    walk_types,
)
from durable_streams_cluster.raft import FEATURE_LEVEL
from durable_streams_cluster.streams.jobs import Marker
from tests.compat import formats
from tests.support.server_process import ROOT

pytestmark = pytest.mark.slow

ADVICE = "follow docs/contributing/recipes.md#change-a-format"
UNKNOWN_NUMBER = 9_999
SCALARS: dict[type, object] = {
    inspect.IntType: 1,
    inspect.FloatType: 1.0,
    inspect.BoolType: True,
    inspect.StrType: "a",
    inspect.BytesType: b"a",
    inspect.NoneType: None,
    inspect.RawType: None,
    inspect.AnyType: None,
}


@pytest.mark.parametrize("level", range(MIN_FEATURE_LEVEL, FEATURE_LEVEL + 1))
def test_formats_of_level_are_unchanged(level: int) -> None:
    recorded = (formats.LEVELS / f"{level}.txt").read_text()
    assert formats.describe_level(level).splitlines() == recorded.splitlines(), ADVICE


def test_format_of_job_markers_is_recorded() -> None:
    """The state machine parses markers, so a build that accepts another field or status stores different state."""
    assert Marker in formats.find_value_types()


def test_additions_are_valid() -> None:
    names = {method.name for method in formats.find_methods()}
    for info in formats.find_classes():
        class_name = info.cls.__name__
        names.add(class_name)
        if isinstance(info, inspect.EnumType):
            names.update(f"{class_name}.{member.name}" for member in info.cls)
        else:
            names.update(f"{class_name}.{each.name}" for each in info.fields if each.default is not msgspec.NODEFAULT)
    assert ADDED_AT_LEVEL.keys() <= names, "an addition does not exist, or is a field without a constant default"
    assert all(MIN_FEATURE_LEVEL < level <= FEATURE_LEVEL for level in ADDED_AT_LEVEL.values()), ADVICE


def test_encoded_classes_have_unique_names() -> None:
    counts = Counter(info.cls.__name__ for info in formats.find_classes())
    assert [name for name, count in counts.items() if count > 1] == []


def test_typed_decoders_decode_no_dataclass() -> None:
    """Only ``decode_msgpack`` and ``decode_json`` notice an unknown field of a dataclass."""
    for root in inspect.multi_type_info(formats.find_decoder_types()):
        assert not any(isinstance(info, inspect.DataclassType) for info in walk_types(root)), root


def test_no_module_has_its_own_msgpack_encoder() -> None:
    """Another encoder would write added fields that have their defaults, which older builds reject."""
    package = ROOT / "cluster" / formats.PACKAGE
    files = [file for file in package.rglob("*.py") if re.search(r"msgpack\.[eE]ncode", file.read_text())]
    assert {str(file.relative_to(package)) for file in files} == {
        "common/formats.py",
        "streams/blocks.py",  # Only lists of integers.
        "transport/broadcast.py",  # Only strings and bytes.
    }


def test_every_encoded_type_rejects_unknown_fields_tags_and_values() -> None:
    value_types = [*formats.find_value_types(), *formats.find_call_types()]
    changed_classes: set[Any] = set()
    for value_type, root in zip(value_types, inspect.multi_type_info(value_types), strict=True):
        decode_msgpack(msgspec.msgpack.encode(make_sample(root)), value_type, "the sample")
        for value in make_unknown_variants(root, changed_classes):
            try:
                decode_msgpack(msgspec.msgpack.encode(value), value_type, "the sample")
            except UnknownFormat:
                continue
            pytest.fail(f"{value_type} accepts {value}; derive its structs from EncodedStruct")
    records = {info.cls for info in formats.find_classes() if isinstance(info, RECORD_TYPES)}
    assert records <= changed_classes


def make_sample(info: inspect.Type) -> Any:
    """Return a valid value of a type, as lists, dicts and scalars."""
    if isinstance(info, RECORD_TYPES):
        return make_record(info, [make_sample(field.type) for field in info.fields])
    if isinstance(info, inspect.UnionType):
        return None if info.includes_none else make_sample(info.types[0])
    if isinstance(info, inspect.TupleType):
        return [make_sample(item) for item in info.item_types]
    if isinstance(info, inspect.CollectionType):
        return [make_sample(info.item_type)]
    if isinstance(info, inspect.DictType):
        return {}
    if isinstance(info, inspect.EnumType):
        return next(iter(info.cls)).value
    if isinstance(info, inspect.LiteralType):
        return info.values[0]
    return SCALARS[type(info)]


def make_record(info: Any, values: list[Any], *, has_unknown_tag: bool = False) -> Any:
    """Return the encoded form of a record. A surplus value becomes an unknown field."""
    names = [field.encode_name for field in info.fields] + ["unknown"]
    if (tag := getattr(info, "tag", None)) is not None:
        names.insert(0, info.tag_field)
        values = [make_unknown(tag) if has_unknown_tag else tag, *values]
    return values if formats.is_array(info) else dict(zip(names, values, strict=False))


def make_unknown(known: object) -> object:
    return "unknown" if isinstance(known, str) else UNKNOWN_NUMBER


def make_unknown_variants(info: inspect.Type, changed_classes: set[Any]) -> Iterator[Any]:
    """Yield values with one unknown field, tag or enum value, at any depth. Each class is changed only once."""
    if isinstance(info, RECORD_TYPES) and info.cls not in changed_classes:
        changed_classes.add(info.cls)
        values = [make_sample(field.type) for field in info.fields]
        yield make_record(info, [*values, None])
        if getattr(info, "tag", None) is not None:
            yield make_record(info, values, has_unknown_tag=True)
        for changed in vary_each([field.type for field in info.fields], changed_classes):
            yield make_record(info, changed)
    elif isinstance(info, inspect.UnionType):
        for member in info.types:
            yield from make_unknown_variants(member, changed_classes)
    elif isinstance(info, inspect.TupleType):
        yield [*make_sample(info), None]
        yield from vary_each(list(info.item_types), changed_classes)
    elif isinstance(info, inspect.CollectionType):
        yield from ([item] for item in make_unknown_variants(info.item_type, changed_classes))
    elif isinstance(info, inspect.DictType):
        key = make_sample(info.key_type)
        yield from ({key: item} for item in make_unknown_variants(info.value_type, changed_classes))
    elif isinstance(info, inspect.EnumType | inspect.LiteralType):
        yield make_unknown(make_sample(info))


def vary_each(types: list[inspect.Type], changed_classes: set[Any]) -> Iterator[list[Any]]:
    """Yield lists of values of ``types``, in which one value has something unknown."""
    values = [make_sample(info) for info in types]
    for position, info in enumerate(types):
        for variant in make_unknown_variants(info, changed_classes):
            yield [*values[:position], variant, *values[position + 1 :]]
