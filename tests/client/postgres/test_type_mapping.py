import json

import msgspec
import pytest

from durable_streams_client.postgres.type_mapping import TypeMapper
from tests.client.postgres.type_cases import CASES, OIDS

ARRAY_OID = 50_000


def convert(type_name: str, text: str, json_as_text: bool = False) -> bytes:
    oid = OIDS[type_name.removesuffix("[]")]
    catalog = [(oid, 0, 0, ";" if oid == OIDS["box"] else ","), (ARRAY_OID, 0, oid, ",")]
    converter = TypeMapper(catalog, json_as_text).build_converter(ARRAY_OID if type_name.endswith("[]") else oid)
    return msgspec.json.encode(converter(text) if converter else text)


@pytest.mark.parametrize(("type_name", "text", "expected"), CASES, ids=lambda value: str(value)[:20])
def test_converts_text_to_one_line_of_json(type_name: str, text: str, expected: object) -> None:
    encoded = convert(type_name, text)
    assert repr(json.loads(encoded)) == repr(expected)  # Unlike ==, repr distinguishes 1, 1.0 and True.
    assert len(encoded.splitlines()) == 1


def test_json_as_text_preserves_documents_exactly() -> None:
    assert json.loads(convert("json", '{"a": 1.0, "a": null}', json_as_text=True)) == '{"a": 1.0, "a": null}'
    assert json.loads(convert("jsonb[]", '{"null",NULL}', json_as_text=True)) == ["null", None]


def test_type_missing_from_catalog_keeps_its_text() -> None:
    assert TypeMapper([]).build_converter(ARRAY_OID) is None
