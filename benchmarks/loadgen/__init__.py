"""Load generators: wrk with the scripts in ``lua/``, open-loop and pipelined appends, producers and SSE readers."""
