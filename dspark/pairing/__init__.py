"""Pairs two machines by a code, lets them find each other, and keeps an encrypted link of byte streams between them.

The *host* serves and listens. A *guest* has joined it, and dials out. Nothing here knows what the streams carry.
"""
