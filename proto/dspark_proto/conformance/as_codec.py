"""Lets a conformance case test a codec of the wire protocol, one frame at a time.

The codec decodes a whole frame without a connection, checking it in the order of SPEC.md 4, and encodes it again.
`dspark_proto.codec_pipe` connects a codec that is written in another language.
"""

from dataclasses import dataclass
from typing import Protocol

from ..buffers import Buffer
from ..errors import ProtocolError
from ..frame import decode_frame, encode_frame
from ..registry import ErrorCode
from .verdicts import CaseFailed, CaseHarness, WrongCode


@dataclass(frozen=True)
class CodecAnswer:
    """A codec's error code for a frame. If the frame is valid, ``code`` is None and ``encoded`` is its re-encoding."""

    code: ErrorCode | None
    encoded: bytes = b""


class Codec(Protocol):
    """A decoder under test."""

    def decode(self, frame: bytes) -> CodecAnswer:
        """Decode one whole frame, and encode the result again."""


class ReferenceCodec:
    """This package's own codec."""

    def decode(self, frame: bytes) -> CodecAnswer:
        try:
            decoded = decode_frame(frame)
        except ProtocolError as error:
            return CodecAnswer(error.code)
        return CodecAnswer(None, bytes(encode_frame(decoded.message, decoded.prefix.key, decoded.bodies)))


class CodecHarness(CaseHarness):
    """The assertions that a case can make about a decoder."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec

    def expect_refused(self, frame: Buffer, *codes: ErrorCode) -> None:
        answer = self._decode(bytes(frame))
        if answer.code not in codes:
            expected_codes = " or ".join(code.name for code in codes)
            if answer.code is None:
                raise CaseFailed(expected_codes, "an accepted frame", actual_frame=bytes(frame))
            raise WrongCode(expected_codes, answer.code.name, actual_frame=bytes(frame))
        self.refused = True

    def expect_accepted(self, frame: Buffer, encoded: Buffer | None = None) -> None:
        """Require that the codec accepts ``frame``, and re-encodes it to the same bytes, or to ``encoded`` if given."""
        answer = self._decode(bytes(frame))
        if answer.code is not None:
            raise CaseFailed("an accepted frame", answer.code.name, actual_frame=bytes(frame))
        expected_bytes = bytes(frame if encoded is None else encoded)
        if answer.encoded != expected_bytes:
            raise CaseFailed("the same bytes from an encoder", "other bytes", expected_bytes, answer.encoded)

    def _decode(self, frame: bytes) -> CodecAnswer:
        try:
            return self._codec.decode(frame)
        except Exception as error:  # a decoder must report an error code, and never crash
            raise CaseFailed("an answer", f"{type(error).__name__}: {error}", actual_frame=frame) from None
