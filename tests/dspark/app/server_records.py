"""Lets the test's own process stand in for a running server."""

import os

from dspark import system
from dspark.app.instances.registry import InstanceRecord


def record_of_this_process(**fields):
    return InstanceRecord(pid=os.getpid(), process_identity=system.identify_process(os.getpid()), **fields)
