"""The tools that build the documentation.

- ``reference``: generates the reference pages from the code (``make docs-reference``).
- ``mermaid``: a MkDocs hook that serves Mermaid from the site itself.
"""
