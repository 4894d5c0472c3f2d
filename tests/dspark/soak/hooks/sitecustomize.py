"""Adapts the soak's replicas. The launcher starts them with its own command, so Python loads this from PYTHONPATH.

- Depths are planned on fixed step times, as in `dspark chaos`.
- While the folder `SOAK_FOLDER/stall-PID` exists, that replica stalls streams after their first tokens, and creates a
  file there for each. A tiny model answers within milliseconds, so a fault would otherwise hit a stream only by luck.

A stalled stream keeps pinging the router, as during a long prefill. It never goes on, unless it moves.
"""

import os
import sys
from contextlib import ExitStack, aclosing
from pathlib import Path

STALLED_TOKEN_COUNTS = range(5, 12)
"""Above the length of the distribution test's answers, and below the first token at which a client may leave."""
PATCHES = ExitStack()


def stall_if_asked(generation):
    (choice,) = generation.choices
    if generation.finished or len(choice.token_ids) not in STALLED_TOKEN_COUNTS:
        return
    try:
        Path(os.environ["SOAK_FOLDER"], f"stall-{os.getpid()}", choice.request.request_id).touch()
    except FileNotFoundError:
        return
    for reader in generation._readers:
        reader.cancel()
    while not generation._arrivals.empty():
        generation._arrivals.get_nowait()


def patch_replica():
    from dspark_spark.http import journaled_stream
    from tests.lab.steady_depth import steady_depth

    original_frames = journaled_stream.frames

    async def stalling_frames(generation, *arguments):
        async with aclosing(original_frames(generation, *arguments)) as frames:
            async for frame in frames:
                yield frame
                stall_if_asked(generation)

    journaled_stream.frames = stalling_frames
    PATCHES.enter_context(steady_depth())


if "dspark.cli spark" in " ".join(sys.orig_argv):
    patch_replica()
