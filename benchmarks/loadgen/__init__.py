"""Load generators: token streams, large appends, wrk with the scripts in ``lua/``, producers and SSE readers."""
