"""The channel to an agent."""

import asyncio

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
