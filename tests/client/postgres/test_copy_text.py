from durable_streams_client.postgres.copy_text import parse_copy_rows


def test_distinguishes_null_from_empty_string_and_from_its_own_marker() -> None:
    assert parse_copy_rows(b"\\N\t\t\\\\N\n\n") == [[None, "", "\\N"], [""]]


def test_unescapes_each_backslash_once() -> None:
    assert parse_copy_rows(rb"\b\f\n\r\t\v\\n" + b"\n") == [["\b\f\n\r\t\v\\n"]]


def test_only_newline_ends_a_row() -> None:
    assert parse_copy_rows("a\u2028b\x85c\x1ed\n".encode()) == [["a\u2028b\x85c\x1ed"]]
    assert parse_copy_rows(b"") == []
