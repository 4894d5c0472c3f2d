"""The router, which puts several replicas of a verifier behind one URL.

It is HAProxy, so dspark only configures and controls it.

The router forwards requests byte for byte and knows no API key: every replica checks the keys itself. It has a fixed
number of *seats*, which are HAProxy's servers. A replica joins by taking a seat, so scaling needs no reload.

`program.py` starts it with the options of `settings.py`, and `config.py` writes its configuration, with the policy of
`routing.py`. `control.py` fills its seats, and `takeover.py` replaces it without closing its port.

A router must keep all three APIs, streaming, cancellation, images, dspark's own request fields and each API key's cache
scope, and its control interface must not be reachable from outside. HAProxy 2.6.12 passes all of 288 HTTP tests,
vllm-router 0.1.17 passes 232, and smg 1.13.0 passes 151 (see `tests/router/in_front.py`). Those two parse a body with
their own schemas, and have their control routes on the public port, where smg's can have a key.

They know more about prompts: they keep a tree of each replica's prefixes, and so also group different conversations
about one document. HAProxy only keeps a conversation together. Each replica then computes a shared system prompt once,
which balancing the load requires anyway. HAProxy's other costs are that pip cannot install it, and that it does not run
on Windows.
"""
