"""Assertions that the fuzz targets share."""


def assert_error_message(error: Exception, *fragments: str, max_length: int = 100_000) -> None:
    """Assert that the error message is not empty, contains each of ``fragments``, and does not echo a long input."""
    message = str(error)
    assert message
    assert len(message) <= max_length
    for fragment in fragments:
        assert fragment in message, message
