"""Implements `dspark serve --data-parallel-size N`: N replicas on this machine, behind the router.

The process that the user has started loads no model. It runs `preparation` once, and then a local cluster, which
the launcher's runners supervise and compare. A replica is the user's own command again, on a loopback port and with its
share of the machine.
"""
