"""Splitting of JSON text into the texts of its parts. Performs no I/O.

Decoding and encoding a value would round its numbers, drop duplicate keys, and fail if it is nested deeply.
"""

import json
import re
from collections.abc import Iterator, Mapping
from typing import NoReturn


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a JSON value")


# This decoder only validates and finds boundaries. It leaves integers as text, because `int` limits their digits.
_DECODER = json.JSONDecoder(parse_int=str, parse_constant=_reject_constant)
_CLOSING_BRACKETS: Mapping[str, str] = {"[": "]", "{": "}"}
_WHITESPACE = re.compile(r"[ \t\r\n]*")
_SEPARATORS = re.compile(r"[ \t\r\n,:]*")
_STRING = r'"[^"\\]*(?:\\.[^"\\]*)*"'
_STRING_OR_WHITESPACE = re.compile(rf"({_STRING})|[ \t\r\n]+")
_STRING_OR_SEPARATOR = re.compile(rf"({_STRING})|[,:]")


def validate(text: str, *, any_depth: bool = False) -> None:
    """Raise ValueError unless the text is exactly one JSON value.

    Raises:
        RecursionError: The value is too deep for the ``json`` module, and ``any_depth`` is false.
    """
    try:
        _DECODER.decode(text)
    except RecursionError:
        if not any_depth:
            raise
        end = _skip(_WHITESPACE, text, _scan_deep_value(text, 0))
        if end < len(text):
            raise json.JSONDecodeError("Extra data", text, end) from None


def split_values(text: str) -> Iterator[str]:
    """Yield the elements of an array, or the alternating keys and values of an object."""
    text = text.strip()
    position = 1
    while (position := _skip(_SEPARATORS, text, position)) < len(text) - 1:
        try:
            _, end = _DECODER.raw_decode(text, position)
        except RecursionError:
            end = _scan_deep_value(text, position)
        yield text[position:end]
        position = end


def split_members(text: str) -> dict[str, str]:
    """Return the text of each value of an object, by key."""
    parts = split_values(text)
    return {json.loads(key): value for key, value in zip(parts, parts, strict=True)}


def minify(text: str) -> str:
    """Remove the whitespace between tokens."""
    return _STRING_OR_WHITESPACE.sub(r"\1", text)


def reformat(text: str, *, ensure_ascii: bool) -> str:
    """Write the strings and separators as ``json.dumps`` does, and keep the numbers."""

    def replace(match: re.Match[str]) -> str:
        if match[1] is None:
            return f"{match[0]} "
        return json.dumps(json.loads(match[1]), ensure_ascii=ensure_ascii)

    return _STRING_OR_SEPARATOR.sub(replace, minify(text))


def _scan_deep_value(text: str, position: int) -> int:
    """Validate the value at ``position`` without recursion, and return its end.

    A node accepts deeper values than the ``json`` module does here, because the limit depends on the call stack and on
    the version of Python.
    """
    brackets: list[str] = []  # The closing bracket of each open array or object.
    while True:
        if brackets and brackets[-1] == "}":
            position = _skip_key(text, position)
        position = _skip(_WHITESPACE, text, position)
        if bracket := _CLOSING_BRACKETS.get(text[position : position + 1]):
            brackets.append(bracket)
            position = _skip(_WHITESPACE, text, position + 1)
            if not text.startswith(bracket, position):
                continue
        else:
            _, position = _DECODER.raw_decode(text, position)
        while brackets and text.startswith(brackets[-1], position := _skip(_WHITESPACE, text, position)):
            brackets.pop()
            position += 1
        if not brackets:
            return position
        position = _skip_delimiter(",", text, position)


def _skip_key(text: str, position: int) -> int:
    position = _skip(_WHITESPACE, text, position)
    if not text.startswith('"', position):
        raise json.JSONDecodeError("Expecting property name enclosed in double quotes", text, position)
    _, position = _DECODER.raw_decode(text, position)
    return _skip_delimiter(":", text, position)


def _skip_delimiter(delimiter: str, text: str, position: int) -> int:
    position = _skip(_WHITESPACE, text, position)
    if not text.startswith(delimiter, position):
        raise json.JSONDecodeError(f"Expecting {delimiter!r} delimiter", text, position)
    return position + 1


def _skip(pattern: re.Pattern[str], text: str, position: int) -> int:
    return pattern.match(text, position).end()  # type: ignore[union-attr]  # The pattern matches empty text.
