"""The conformance harness, which tests any implementation of a drafter, a verifier or a codec against SPEC.md.

A *case* checks one requirement. `run` tests one testee, and `run_self` tests this package's reference peers on every
transport. `run_selftest` tests the harness itself against mutants.

docs/reference/conformance.md shows how to run ``dspark conformance`` on your implementation. Nothing here needs torch.
"""

from ..facts_file import Facts, facts_from_file, facts_to_json
from .as_codec import Codec, CodecAnswer, ReferenceCodec
from .catalogue import all_cases, select
from .facts import reference_facts
from .matrix import as_html
from .mutants import Mutant, gallery
from .record import Case, Level, Role
from .report import ExitCode, KnownFailures, as_junit, as_object, exit_code, read_known_failures, summary
from .runner import Report, merged, reach, run, run_case, run_codec
from .self_run import Peer, reference_peers, run_self
from .selftest import SelfTest, finds, run_selftest
from .testees import InProcess, RemoteDrafter, RemoteVerifier, Testee
from .verdicts import Behaviour, CaseResult, Closure, Residue, Unreachable

__all__ = (
    "Behaviour",
    "Case",
    "CaseResult",
    "Closure",
    "Codec",
    "CodecAnswer",
    "ExitCode",
    "Facts",
    "InProcess",
    "KnownFailures",
    "Level",
    "Mutant",
    "Peer",
    "ReferenceCodec",
    "RemoteDrafter",
    "RemoteVerifier",
    "Report",
    "Residue",
    "Role",
    "SelfTest",
    "Testee",
    "Unreachable",
    "all_cases",
    "as_html",
    "as_junit",
    "as_object",
    "exit_code",
    "facts_from_file",
    "facts_to_json",
    "finds",
    "gallery",
    "merged",
    "reach",
    "read_known_failures",
    "reference_facts",
    "reference_peers",
    "run",
    "run_case",
    "run_codec",
    "run_self",
    "run_selftest",
    "select",
    "summary",
)
