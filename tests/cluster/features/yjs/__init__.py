"""What the bytes of updates mean, and where documents are.

Documents over HTTP.
"""
