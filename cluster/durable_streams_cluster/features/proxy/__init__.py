"""Responses of other servers, kept as streams: fetched once, read by many, for as long as somebody comes back.

A client says what is to be asked of whom (``app``); the process that it reached asks (``upstream``), and stores the
body while it arrives (``pump``), in a stream that no client writes. What else is known of it, its type and how it
ended, is in another stream beside it (``ledger``): whoever closes that one has decided the outcome, be it the end of
the body, an abort at some other node, or a reader who finds that the process which asked is gone (``lease``).

Whom one may ask is a list of patterns (``allowed``), and who has a URL of a response may read it (``signing``).
"""
