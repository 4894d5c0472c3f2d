"""Records, explains and replays the traffic between a verifier and a drafter, and injects faults into it.

A *capture* is a `.dspcap` file of frames, which `CaptureWriter` and `CaptureReader` handle. `RecordingClient` and
`RecordingServer` record any transport. `explain_frame` and `explain_capture` describe frames, `replay` compares a
drafter's answers with captured answers, and `FaultProxy` is a proxy that injects faults. The protocol's core does not
depend on this package.
"""

from .answers import Answer, AnswerBuilder, Difference, compare
from .checks import Examination, examine
from .explain import explain_capture, explain_frame
from .faults import Rule, RuleError, parse_rule
from .middle import Fault, FaultProxy
from .own_drafter import OwnDrafter
from .reader import CaptureReader, read_frames
from .recording import RecordingClient, RecordingServer
from .records import CaptureError, Description, Direction, Entry, EntryKind, TransportKind
from .replay import LiveDrafter, Report, connection_entries, replay
from .writer import CaptureWriter

__all__ = (
    "Answer",
    "AnswerBuilder",
    "CaptureError",
    "CaptureReader",
    "CaptureWriter",
    "Description",
    "Difference",
    "Direction",
    "Entry",
    "EntryKind",
    "Examination",
    "Fault",
    "FaultProxy",
    "LiveDrafter",
    "OwnDrafter",
    "RecordingClient",
    "RecordingServer",
    "Report",
    "Rule",
    "RuleError",
    "TransportKind",
    "compare",
    "connection_entries",
    "examine",
    "explain_capture",
    "explain_frame",
    "parse_rule",
    "read_frames",
    "replay",
)
