"""Error messages that both the server and the SDK report."""

NOT_FOUND_FOR_READER = "no stream at this path: it may have expired or been deleted"
NOT_FOUND_FOR_WRITER = "no stream at this path: create it first"
