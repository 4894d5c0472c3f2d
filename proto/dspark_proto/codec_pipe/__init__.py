"""Tests a codec of the wire protocol, in any language, by exchanging JSON messages over its stdin and stdout.

`run_vectors` starts the codec, and checks it against the *golden vectors*, which are known inputs and outputs.
`messages` defines the format of this *codec pipe*, and ``python -m dspark_proto.codec_pipe.testee`` is a codec that
passes. It is the first test for a new implementation (docs/guides/implement-a-peer.md).
"""
