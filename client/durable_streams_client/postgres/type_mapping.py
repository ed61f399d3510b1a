"""Conversion of PostgreSQL's text output to JSON values that JavaScript and Python read without losing precision.

``docs/reference/postgres-types.md`` specifies the mapping. A type without a converter keeps its text, as a string.
"""

import base64
import math
import re
from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal, InvalidOperation
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple

import msgspec

SESSION_SETTINGS = {
    "quote_all_identifiers": "off",
    "standard_conforming_strings": "on",
    "DateStyle": "ISO, MDY",
    "IntervalStyle": "iso_8601",
    "TimeZone": "UTC",
    "bytea_output": "hex",
    "extra_float_digits": "3",
}
"""Settings that fix the text format. Both the snapshot and the replication connection need them.

``lc_monetary`` is deliberately absent. It defines the scale of ``money``, so overriding it would turn ¥100 into $1.00.
"""

TYPES_QUERY = """
WITH RECURSIVE types AS NOT MATERIALIZED (
    SELECT oid, typbasetype AS base, typdelim::text AS delimiter,
           CASE WHEN typoutput = 'pg_catalog.array_out'::regproc THEN typelem ELSE 0 END AS element
    FROM pg_catalog.pg_type
), used AS (
    SELECT * FROM types WHERE oid = ANY(%(oids)s::oid[])
    UNION
    SELECT types.* FROM used JOIN types ON types.oid IN (used.base, used.element)
)
SELECT oid, base, element, delimiter FROM used
"""
"""The query for the rows that ``TypeMapper`` needs. Its parameter ``oids`` is the list of the columns' types."""

MAX_JSON_DEPTH = 100
"""Deepest nesting of an embedded JSON document. The server and Python's parsers fail at a few hundred levels."""

Converter = Callable[[str], object]
"""A function from a value's text to an object that msgspec encodes."""


class _CatalogType(NamedTuple):
    """A row of ``TYPES_QUERY``. ``base_oid`` is 0 unless it is a domain, and ``element_oid`` unless it is an array."""

    oid: int
    base_oid: int
    element_oid: int
    delimiter: str


class TypeMapper:
    """The source of the converter for each column type.

    Args:
        catalog_rows: The result of ``TYPES_QUERY``.
        json_as_text: Keep ``json`` and ``jsonb`` documents as strings instead of embedding them.
    """

    def __init__(self, catalog_rows: Iterable[Sequence[Any]], json_as_text: bool = False) -> None:
        self._types = {row[0]: _CatalogType(*row) for row in catalog_rows}
        self._converters = _SCALAR_CONVERTERS if json_as_text else _SCALAR_CONVERTERS | _JSON_CONVERTERS

    def build_converter(self, type_oid: int) -> Converter | None:
        """Return the converter for a type, or None if its values keep their text."""
        type_ = self._types.get(type_oid)  # Replication can lag behind a DROP TYPE.
        if type_ is not None and type_.base_oid:
            return self.build_converter(type_.base_oid)
        if type_ is not None and type_.element_oid:
            delimiter = re.escape(self._types[type_.element_oid].delimiter)
            pattern = re.compile(rf'[{{}}]|{_QUOTED}|[^{{}}"{delimiter}]+', re.DOTALL)
            return partial(_convert_array, pattern, self.build_converter(type_.element_oid) or str)
        return self._converters.get(type_oid)


_QUOTED = r'"[^"\\]*+(?:\\.[^"\\]*+)*+"'
"""A string in double quotes with backslash escapes, in an array or in JSON."""
_ARRAY_ESCAPE = re.compile(r'\\(["\\])')


def _convert_array(pattern: re.Pattern[str], convert_element: Converter, text: str) -> object:
    stack: list[list[object]] = [[]]
    for part in pattern.findall(text, text.index("{")):  # Skips explicit bounds, as in "[0:1]={a,b}".
        if part == "{":
            stack.append([])
        elif part == "}":
            finished = stack.pop()
            stack[-1].append(finished)
        elif part == "NULL":
            stack[-1].append(None)
        elif part[0] == '"':
            stack[-1].append(convert_element(_ARRAY_ESCAPE.sub(r"\1", part[1:-1]) if "\\" in part else part[1:-1]))
        else:
            stack[-1].append(convert_element(part))
    return stack[0][0]


def _convert_float(text: str) -> float | str:
    number = float(text)
    return number if math.isfinite(number) else text


def _convert_bytea(text: str) -> str:
    return base64.b64encode(bytes.fromhex(text[2:])).decode()


def _convert_date(text: str) -> str:
    """Convert the year at the start of a date or timestamp to ISO 8601, as JavaScript's ``toISOString`` writes it."""
    is_bc = text[-1] == "C"
    if (text[4] == "-" and not is_bc) or text.endswith("infinity"):
        return text
    digits, _, rest = text.removesuffix(" BC").partition("-")
    year = 1 - int(digits) if is_bc else int(digits)  # ISO 8601 has a year 0, which is 1 BC.
    return f"{year:+07}-{rest}" if year else f"0000-{rest}"


def _convert_timestamp(suffix: str, text: str) -> str:
    date, _, time = _convert_date(text).partition(" ")
    if not time:
        return text  # An infinity.
    # With a fixed number of fractional digits, the strings sort chronologically.
    seconds, _, fraction = time.removesuffix("+00").partition(".")
    return f"{date}T{seconds}.{fraction.ljust(6, '0')}{suffix}"


_MAX_SAFE_INTEGER = 2**53 - 1
# A double preserves every number that has at most 15 digits and an exponent of at most two digits.
_POSSIBLY_INEXACT_NUMBER = re.compile(r"[0-9](?:[0-9.]{15}|[eE][-+]?[0-9]{3})")
_JSON_STRING_OR_NUMBER = re.compile(rf"{_QUOTED}|-?[0-9][-+.0-9eE]*")
_JSON_STRING_OR_BRACKET = re.compile(rf"{_QUOTED}|[\[\]{{}}]")
_DEPTH_CHANGES = {"[": 1, "{": 1, "]": -1, "}": -1}


def _convert_json(text: str) -> msgspec.Raw | str:
    """Embed a JSON document, or return its text if the server or a reader might reject it."""
    if _is_too_deep(text):
        return text
    document = (
        _JSON_STRING_OR_NUMBER.sub(_quote_inexact_number, text) if _POSSIBLY_INEXACT_NUMBER.search(text) else text
    )
    if "\\ud" in document or "\\uD" in document:
        try:
            msgspec.json.decode(document)
        except msgspec.DecodeError:  # A lone surrogate, which the type json allows.
            return text
    # The type json keeps line breaks between tokens, but an event must fit on one line of an export.
    return msgspec.Raw(document.replace("\n", " ").replace("\r", " ").encode())


def _is_too_deep(text: str) -> bool:
    if text.count("[") + text.count("{") <= MAX_JSON_DEPTH:
        return False
    changes = (_DEPTH_CHANGES.get(token, 0) for token in _JSON_STRING_OR_BRACKET.findall(text))
    return max(accumulate(changes)) > MAX_JSON_DEPTH


def _quote_inexact_number(match: re.Match[str]) -> str:
    token = match[0]
    return token if token[0] == '"' or _fits_double(token) else f'"{token}"'


def _fits_double(number: str) -> bool:
    """Return whether JavaScript prints the same value after it has parsed a JSON number."""
    parsed = float(number)
    if number.removeprefix("-").isdigit():
        return abs(parsed) <= _MAX_SAFE_INTEGER
    try:
        return Decimal(repr(parsed)) == Decimal(number)
    except InvalidOperation:  # The exponent is too large even for Decimal.
        return False


# The OIDs of built-in types are the same in every version of PostgreSQL.
_SCALAR_CONVERTERS: dict[int, Converter] = {
    16: "t".__eq__,  # boolean
    17: _convert_bytea,
    21: int,  # smallint
    23: int,  # integer
    26: int,  # oid
    700: _convert_float,  # real
    701: _convert_float,  # double precision
    1082: _convert_date,
    1114: partial(_convert_timestamp, ""),
    1184: partial(_convert_timestamp, "Z"),  # timestamptz
}
_JSON_CONVERTERS: dict[int, Converter] = {114: _convert_json, 3802: _convert_json}  # json, jsonb
