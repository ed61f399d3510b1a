"""Documents of Yjs: what the bytes of their updates mean. Merging is done in a process of its own.

Documents of Yjs over HTTP: edited together by browsers and agents (YJS-PROTOCOL).
"""
