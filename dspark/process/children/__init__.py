"""Starts, watches, restarts and stops the child processes that are servers.

`child` is the parent's handle on one process, and `link` is that process's own side. `restart` decides, without I/O,
when a failed child is started again, and `supervisor` applies that decision in a thread. A background server keeps a
small parent of its own, which only watches for a freeze.

A child that ignores a request to stop is killed: a worker after 5 s, the server of `dspark run` after 10 s, and any
other 30 s after its drain. A child whose parent has died gets SIGTERM within a second, and exits at most 30 s later.

Three places have their own code for this. The launcher's agent runs on hosts that may have other releases. The UCX
proxy belongs to `dspark_proto`, which cannot import `dspark`. The ranks of a group may run on other machines, so they
watch each other over their own connections.
"""
