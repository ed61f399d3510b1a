"""Assertions that the fuzz targets share."""


def told(error: Exception, *needed: str, most: int = 100_000) -> None:
    """Assert that the error message is not empty, contains each of ``needed``, and does not echo a long input."""
    message = str(error)
    assert message
    assert len(message) <= most
    for part in needed:
        assert part in message, message
