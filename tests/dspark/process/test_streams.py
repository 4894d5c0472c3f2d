"""A process works and ends with closed streams, an unread pipe or a legacy encoding."""

import os
import subprocess
import sys

import pytest

HEAD = """
import logging, os, sys, threading
from dspark.app.console import say
from dspark.process.output import logs, streams
streams.prepare()
logs.configure("info", "text", "test")
"""


def test_closed_streams_become_the_null_device():
    code = HEAD + "say('long ' * 99); assert sys.stdin.read() == ''; assert os.open(os.devnull, 0) > 2"
    assert subprocess.run(["sh", "-c", '"$0" -c "$1" <&- >&- 2>&-', sys.executable, code]).returncode == 0


def test_a_character_that_the_encoding_lacks_is_escaped():
    command = [sys.executable, "-c", HEAD + r"print('\xe9 \u2014')"]
    assert subprocess.check_output(command, env=os.environ | {"PYTHONIOENCODING": "latin-1"}) == b"\xe9 \\u2014\n"


@pytest.mark.parametrize("ending", ["sys.exit(7)", "logs.exit_at_once('failed', 7)"])
def test_a_process_ends_although_nobody_reads_its_full_pipes(ending):
    code = f"""{HEAD}
logs.FLUSH_S = logs.LAST_LINE_S = 0.2
threading.Thread(target=say, args=["x" * 2**21], daemon=True).start()
logging.warning("x" * 2**21)
sys.stdin.read()
{ending}"""
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", code], env=os.environ | {"PYTHONUNBUFFERED": ""}, **pipes) as process:
        try:
            assert process.stdout.read(1)
            assert process.stderr.read(1)
            process.stdin.close()
            assert process.wait(60) == 7
        finally:
            process.kill()
