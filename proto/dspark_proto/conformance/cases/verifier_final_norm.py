"""Conformance cases (family FIN) for verifiers that send the hidden state after the final norm. Spec: SPEC.md 7.11.

MTP heads read that hidden state together with the token ids. The harness fails any STEP or CONTEXT whose token ids are
missing or wrong, so these cases reuse the scripts of `verifier_tokens`, whose verifiers send only token ids.
"""

from functools import partial

from ...registry import WireVersion
from ..record import WITH_FINAL_NORM, CaseFamily, Role
from . import verifier_tokens as shared
from .verifier_hello import refuses_changed_accept

FIN = CaseFamily("FIN", Role.VERIFIER, (WITH_FINAL_NORM,))
_refuses_version_2_1 = partial(refuses_changed_accept, lambda accept, hello: {"wire_version": int(WireVersion.V2_1)})

for _number, _title, _requirement, _bug, _script in (
    (100, "HELLO with the final norm", "REQ-FIN-2", "a tap that the version does not have", shared.valid_hello),
    (101, "an older drafter is no reason for a lower version", "REQ-FIN-2", "a useless fallback", shared.no_fallback),
    (102, "ACCEPT of 2.1", "REQ-HEL-15", "a silent downgrade", _refuses_version_2_1),
    (103, "every STEP brings the tokens of its taps", "REQ-FIN-4", "taps that come alone", shared.valid_rounds),
    (
        104,
        "tokens of a round without drafts arrive",
        "REQ-FIN-5",
        "a gap in the drafter's text",
        shared.after_bad_reply,
    ),
    (105, "tokens arrive again after RESET", "REQ-FIN-4", "a context that is sent again as taps", shared.after_reset),
    (106, "replies that end in fillers", "REQ-FIN-6", "a filler that is taken for a fault", shared.fillers),
):
    FIN.add(_number, _title, _requirement, _bug, _script)
