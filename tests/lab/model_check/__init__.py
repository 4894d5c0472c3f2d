"""Exhaustive checks of the slot ledger and of its traces: small models that run the production connections.

The model never reorders a frame across a HELLO, which transports must rule out (REQ-TRN-1). If one did, an old OPEN
would hold its slot until the next HELLO.

It would not notice if the verifier stopped comparing the epoch in replies, because a new connection also starts new
generations. The conformance cases test that.
"""
