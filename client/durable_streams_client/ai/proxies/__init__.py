"""The proxies: ``ReadProxy`` for the reads of browsers, and ``DurableTransport`` for the calls of a model."""
