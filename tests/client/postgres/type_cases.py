"""Values of the types that have a converter: the type's name and OID, PostgreSQL's text, and the expected JSON value.

``test_type_mapping.py`` converts the texts directly, and ``test_types_round_trip.py`` sends them through PostgreSQL.
"""

from durable_streams_client.postgres.type_mapping import MAX_JSON_DEPTH

OIDS = {
    "bool": 16,
    "bytea": 17,
    "int8": 20,
    "int2": 21,
    "int4": 23,
    "text": 25,
    "oid": 26,
    "json": 114,
    "box": 603,
    "float4": 700,
    "float8": 701,
    "date": 1082,
    "timestamp": 1114,
    "timestamptz": 1184,
    "numeric": 1700,
    "jsonb": 3802,
}


def nest(depth: int) -> object:
    return [nest(depth - 1)] if depth > 1 else []


TOO_DEEP = "[" * (MAX_JSON_DEPTH + 1) + "]" * (MAX_JSON_DEPTH + 1)

CASES: list[tuple[str, str, object]] = [
    ("bool", "t", True),
    ("bool", "f", False),
    ("int2", "-32768", -32768),
    ("int4", "2147483647", 2147483647),
    ("oid", "4294967295", 4294967295),
    ("int8", "1", "1"),
    ("int8", "-9223372036854775808", "-9223372036854775808"),
    ("numeric", "12345678901234567890.123456789000", "12345678901234567890.123456789000"),
    ("numeric", "NaN", "NaN"),
    ("numeric", "-Infinity", "-Infinity"),
    ("float4", "0.1", 0.1),
    ("float4", "3.4028235e+38", 3.4028235e38),
    ("float8", "0.30000000000000004", 0.30000000000000004),
    ("float8", "5e-324", 5e-324),
    ("float8", "1", 1.0),
    ("float8", "-0", -0.0),
    ("float8", "NaN", "NaN"),
    ("float8", "Infinity", "Infinity"),
    ("float4", "-Infinity", "-Infinity"),
    ("text", "", ""),
    ("text", "\\N", "\\N"),
    ("text", '\b\f\n\r\t\v\\n\x01"é😀\u2028', '\b\f\n\r\t\v\\n\x01"é😀\u2028'),
    ("bytea", "\\x", ""),
    ("bytea", "\\x00ff5c", "AP9c"),
    ("date", "2024-02-29", "2024-02-29"),
    ("date", "0001-01-01 BC", "0000-01-01"),
    ("date", "0044-03-15 BC", "-000043-03-15"),
    ("date", "5874897-12-31", "+5874897-12-31"),
    ("date", "infinity", "infinity"),
    ("timestamp", "2024-01-02 03:04:05", "2024-01-02T03:04:05.000000"),
    ("timestamp", "294276-12-31 23:59:59.999999", "+294276-12-31T23:59:59.999999"),
    ("timestamp", "-infinity", "-infinity"),
    ("timestamptz", "2024-01-02 03:04:05.12+00", "2024-01-02T03:04:05.120000Z"),
    ("timestamptz", "0044-03-15 12:00:00.000001+00 BC", "-000043-03-15T12:00:00.000001Z"),
    ("timestamptz", "infinity", "infinity"),
    ("jsonb", '{"a": [1, 2.5, true, null, "é\\""]}', {"a": [1, 2.5, True, None, 'é"']}),
    ("jsonb", "null", None),
    ("jsonb", '"null"', "null"),
    ("jsonb", "[9007199254740991, -9007199254740992]", [9007199254740991, "-9007199254740992"]),
    ("jsonb", "[0.30000000000000004, 0.30000000000000001]", [0.30000000000000004, "0.30000000000000001"]),
    ("jsonb", '{"12345678901234567890": "\\" 1e999"}', {"12345678901234567890": '" 1e999'}),
    ("jsonb", "9" * 5000, "9" * 5000),
    ("jsonb", TOO_DEEP[1:-1], nest(MAX_JSON_DEPTH)),
    ("jsonb", TOO_DEEP, TOO_DEEP),
    ("jsonb", f'["{TOO_DEEP}"]', [TOO_DEEP]),
    ("json", "[1e300, 1E+400, 1e-400, 1e9999999999999999999]", [1e300, "1E+400", "1e-400", "1e9999999999999999999"]),
    ("json", ' {"a": 1,\r\n"a": 2}\n', {"a": 2}),
    ("json", '["\\u0000", "\\ud83d\\ude00", "\\\\ud800"]', ["\0", "😀", "\\ud800"]),
    ("json", '["\\uD800"]', '["\\uD800"]'),
    ("json", '["\\udc00"]', '["\\udc00"]'),
    ("int4[]", "{}", []),
    ("int4[]", "{{1,NULL},{3,4}}", [[1, None], [3, 4]]),
    ("int4[]", "[-1:0]={1,2}", [1, 2]),
    ("int8[]", "{1,9223372036854775807}", ["1", "9223372036854775807"]),
    ("float8[]", "{1.5,NaN}", [1.5, "NaN"]),
    ("bool[]", "{t,f}", [True, False]),
    ("text[]", '{"",NULL,"NULL","{","a,b","\\\\\\"","\n",a;b}', ["", None, "NULL", "{", "a,b", '\\"', "\n", "a;b"]),
    ("bytea[]", '{"\\\\x00ff"}', ["AP8="]),
    ("timestamptz[]", '{"2024-01-02 03:04:05+00"}', ["2024-01-02T03:04:05.000000Z"]),
    ("jsonb[]", '{"{\\"a\\": 1}",2,NULL}', [{"a": 1}, 2, None]),
    ("box[]", "{(1,1),(0,0);(3,3),(2,2)}", ["(1,1),(0,0)", "(3,3),(2,2)"]),
]
