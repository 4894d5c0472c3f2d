"""Runs this package's codec as a program that `dspark conformance codec` can test. It is the model for other codecs.

It reads JSON requests from stdin, and writes nothing but their answers to stdout. A codec in another language needs
this loop and the operations that it knows. It may answer ``{"unsupported": true}`` to the rest, or exit with 127 if it
supports none. This program exits with 0 at the end of its input, and with 2 after a malformed message.
"""

import sys

from .answers import answer
from .messages import PipeError, read_message, write_message


def main() -> int:
    """Serve until the input ends."""
    try:
        while (request := read_message(sys.stdin.buffer)) is not None:
            write_message(sys.stdout.buffer, answer(request))
    except PipeError as error:
        print(f"testee: {error}", file=sys.stderr)
        return 2
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
