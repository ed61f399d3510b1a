import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_client.postgres.routing import MAX_SEGMENT_BYTES, Route

ROUTE = Route("/org/{org_id}/user/{User ID}/")


def test_parses_template() -> None:
    assert (ROUTE.template, ROUTE.prefix) == ("org/{org_id}/user/{User ID}", "org/")
    assert ROUTE.columns == ["org_id", "User ID"]


@pytest.mark.parametrize("value", ["7", "-7", "a b", "é😀", "%2F", "a?b#c", "...", "{x}", "x" * MAX_SEGMENT_BYTES])
def test_inserts_value_without_escaping(value: str) -> None:
    assert ROUTE.format([value, "u"]) == f"org/{value}/user/u"


@pytest.mark.parametrize(
    "value",
    ["", ".", "..", "-", "a/b", "../b", "a\\b", "a\n", "\0", "\x7f", "\x85", "é" * (MAX_SEGMENT_BYTES // 2 + 1)],
)
def test_rejects_value_that_is_not_one_segment(value: str) -> None:
    with pytest.raises(ValueError, match="of column 'User ID' is not a valid path segment"):
        ROUTE.format(["1", value])


@given(st.lists(st.text("a./\\-%\n", max_size=3), min_size=2, max_size=2))
def test_each_value_is_rejected_or_stays_within_its_segment(values: list[str]) -> None:
    try:
        path = ROUTE.format(values)
    except ValueError:
        return
    assert path.split("/") == ["org", values[0], "user", values[1]]
    assert ROUTE.matches(path)


@pytest.mark.parametrize("path", ["a.b/1", "a.b/1/db/x", "x/a.b/1/db", "a.b//db", "a.b/1/2/db", "axb/1/db"])
def test_does_not_match_other_paths(path: str) -> None:
    assert not Route("a.b/{id}/db").matches(path)


@pytest.mark.parametrize(
    "template", ["", "org//db", "org/../db", "org/-/sync", "org/x{id}", "org/{a}{b}", "org/{}", "org/{id", "org/{a/b}"]
)
def test_rejects_malformed_template(template: str) -> None:
    with pytest.raises(ValueError, match="invalid segment"):
        Route(template)


def test_rejects_template_without_fixed_prefix() -> None:
    with pytest.raises(ValueError, match="must start with a fixed segment"):
        Route("{org_id}/db")
