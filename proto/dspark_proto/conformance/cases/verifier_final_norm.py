"""FIN for verifiers that send the tap after the final norm. Spec: SPEC.md 7.11.

The books refuse a STEP or CONTEXT that lacks its tokens or has wrong ones, so most scripts of TOK serve here too.
"""

from functools import partial

from ...registry import WireVersion
from ..record import WITH_FINAL_NORM, CaseFamily, Role
from . import verifier_tokens as tok
from .verifier_hello import bad_accept

FIN = CaseFamily("FIN", Role.VERIFIER, (WITH_FINAL_NORM,))
_older = partial(bad_accept, lambda accept, hello: {"wire_version": int(WireVersion.V2_1)})

for _number, _title, _anchor, _bug, _script in (
    (100, "HELLO with the final norm", "REQ-FIN-2", "a tap that the version does not have", tok.right_hello),
    (101, "an older drafter is no reason for a lower version", "REQ-FIN-2", "a useless fallback", tok.no_fallback),
    (102, "ACCEPT of 2.1", "REQ-HEL-15", "a silent downgrade", _older),
    (103, "every STEP brings the tokens of its taps", "REQ-FIN-4", "taps that come alone", tok.rounds),
    (104, "tokens of a round without drafts arrive", "REQ-FIN-5", "a gap in the drafter's text", tok.after_refusal),
    (105, "tokens arrive again after RESET", "REQ-FIN-4", "a context that is sent again as taps", tok.after_reset),
    (106, "replies that end in fillers", "REQ-FIN-6", "a filler that is taken for a fault", tok.fillers),
):
    FIN.add(_number, _title, _anchor, _bug, _script)
