"""End-to-end tests that use real processes, browsers, containers and signals."""
