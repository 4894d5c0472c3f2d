"""Tests a codec of the wire protocol, in any language, by exchanging JSON messages over its stdin and stdout.

`run_vectors` starts the codec, and checks it against the *golden vectors*, which are known inputs and outputs.
`messages` defines the format of this *codec pipe*, and ``python -m dspark_proto.codec_pipe.testee`` is a codec that
passes. It is the first test for a new implementation (docs/guides/implement-a-peer.md).
"""

from .answers import Answer, answer
from .golden import vectors_directory
from .messages import PipeError, read_message, write_message
from .process import PipeProcess, TesteeError
from .runner import Judgement, Verdict, run_vectors

__all__ = (
    "Answer",
    "Judgement",
    "PipeError",
    "PipeProcess",
    "TesteeError",
    "Verdict",
    "answer",
    "read_message",
    "run_vectors",
    "vectors_directory",
    "write_message",
)
