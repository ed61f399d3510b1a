"""A directory for the PYTHONPATH of a node, from which Python imports ``sitecustomize`` at startup."""
