"""The router, which puts several replicas of a verifier behind one URL.

It is HAProxy, so dspark only configures and controls it. `docs/internals/router.md` explains that choice.

The router forwards requests byte for byte and knows no API key: every replica checks the keys itself. It has a fixed
number of *seats*, which are HAProxy's servers. A replica joins by taking a seat, so scaling needs no reload.

`program.py` starts it with the options of `settings.py`, and `config.py` writes its configuration. `control.py` fills
its seats, and `takeover.py` replaces it without closing its port.
"""
