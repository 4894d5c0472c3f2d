"""The version of the launcher's private protocol.

It covers all messages between the parts of a cluster: the calls to the launcher's agent on each host, the host checks,
the processes' command lines, and the requests of `dspark apply` and `dspark restart`. Parts with the same version work
together, whatever their releases. Any other part is refused before a running process is stopped.

`status`, `logs` and `stop` need only the cluster's stored record, and work with a launcher of any version.
"""

VERSION = 3
"""Raise this with every change that a part of the previous release would not understand."""

OTHER_VERSION = (
    "its dspark and the launcher's are releases that do not work together: install one release on all hosts, and "
    "launch the cluster with it, after `dspark stop` if it runs"
)
