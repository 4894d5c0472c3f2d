"""A link that nobody closed must not hang the process that collects it."""

import subprocess
import sys

PROGRAM = """
import gc
from dspark_proto.transports.zmq import ZmqClient, ZmqServer
server = ZmqServer()
cycle = [server, ZmqClient(server.endpoint)]
cycle.append(cycle)
del server, cycle
gc.collect()
print("collected")
"""


def test_links_in_a_cycle_of_references_are_collected():
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, timeout=60) == "collected\n"
