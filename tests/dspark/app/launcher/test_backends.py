"""The channel to an agent."""

import asyncio
import os

import pytest

from dspark.app.launcher import lifeline
from dspark.app.launcher.backends import ProcessChannel

pytestmark = pytest.mark.system


@pytest.mark.parametrize("library", ["asyncio", "uvloop"])
def test_calls_and_the_lifeline_reach_an_agent_on_either_event_loop(library):
    """Ray's actors run on uvloop."""

    async def echo_until_alive():
        channel = await ProcessChannel.start(["cat"])
        try:
            while True:
                channel.write(b"call\n")
                if lifeline.ALIVE in (line := await channel.read()):
                    return line
                await asyncio.sleep(0.1)
        finally:
            await channel.close()

    line = pytest.importorskip(library).run(asyncio.wait_for(echo_until_alive(), 60))
    assert line.replace(lifeline.ALIVE, b"") == b"call\n"


@pytest.mark.parametrize("library", ["asyncio", "uvloop"])
def test_an_agent_that_does_not_read_blocks_no_write(library):
    async def find_out_whether_writes_block():
        channel = await ProcessChannel.start(["cat"])
        try:
            connection = channel._input.get_extra_info("pipe") or channel._input.get_extra_info("socket")
            return os.get_blocking(connection.fileno())
        finally:
            await channel.close()

    assert not pytest.importorskip(library).run(find_out_whether_writes_block())
