"""The dspark v2 wire protocol, whose standard is ``proto/SPEC.md``. Everything public is re-exported here.

How it works
------------
A verifier runs the target model and asks a drafter for draft tokens. Each keeps one object per connection:
``VerifierConnection`` and ``DrafterConnection``. These do no I/O, and have no threads or clock. Their *owner* calls a
method and sends the frame that it returns. It passes every arriving frame to ``receive``, calls ``expire`` at
``next_deadline_ns``, acts on the events that those two return, and sends ``frames_to_send``.

One request, from the first frame to the last::

    verifier                                    drafter
    hello()          --- HELLO ------------>    HelloReceived
    Accepted         <-- ACCEPT ------------    accept()          both allocate their memory for replies
    open()           --- OPEN ------------->    SlotOpened        the request holds a slot
    context()        --- CONTEXT ---------->    ContextArrived    the target's hidden states (taps) of the prompt
    step()           --- STEP ------------->    StepArrived       a round starts, and reports on the one before
    ProposalReady    <-- ROW, COMPLETION ---    reply()           the drafts, with their distributions
    close()          --- CLOSE ------------>    SlotClosed

A drafter that is a language model of its own reads no taps (version 2.1): CONTEXT and STEP then carry token ids.
An MTP head reads the tap ``FINAL_NORM`` (version 2.2): they then carry both taps and token ids.

The frames of a round carry its *key*: slot, generation and round number. When a deadline passes or a request is
cancelled, the verifier raises the slot's *generation* without waiting for the drafter. It then drops every frame with
the old key after reading only its header. A reply is received into a preallocated buffer (*staging*) that is reserved
for its key, and becomes a ``ProposalReady`` only when it is complete and validated. So a late, repeated or damaged
frame can cost a round its drafts, but is never used.

A connection hands its work to parts, which have the same names in ``verifier/`` and ``drafter/``:

- ``handshake``: HELLO to ACCEPT or REJECT, with the proof of a shared secret.
- ``slot_table``: who holds which slot, in which generation.
- ``rounds``: STEP to COMMIT. The verifier keeps its buffers in ``leases``; the drafter answers in ``replies``.
- ``credit``: CONTEXT, and the flow control that keeps a long prompt from flooding the drafter.
- ``liveness``: heartbeats, and when the peer counts as gone.

The parts share one ``ConnectionState`` (state, limits, counters, outbox), and none of them calls the connection. The
transitions are tables in ``states``. Both sides apply the same rules from ``slots``: a call that breaks a rule raises
``LocalProtocolError`` and changes nothing, and a frame that breaks a rule is counted and never raises. Below all this,
``messages``, ``frame`` and ``rows`` turn values into bytes and back.
"""

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

# Every process of dspark begins by importing a subpackage, and would otherwise wait for the whole protocol.
if TYPE_CHECKING:
    from ._exports import *  # noqa: F403
else:

    def _public_names() -> dict[str, object]:
        exports = import_module("._exports", __name__)
        return {name: value for name, value in vars(exports).items() if not name.startswith("_")}

    def __getattr__(name: str) -> object:
        """Import a submodule such as `messages`, a public name or `__all__`, at its first use."""
        if name.isidentifier() and not name.startswith("_") and find_spec(f".{name}", __name__):
            return import_module(f".{name}", __name__)
        if name == "__all__" or not name.startswith("_"):
            public_names = _public_names()
            globals().update(public_names, __all__=tuple(public_names))
        if name not in globals():
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return globals()[name]

    def __dir__() -> list[str]:
        return [*globals(), *_public_names()]
