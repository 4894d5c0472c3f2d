"""The one implementation of child servers: their start, readiness, heartbeats, logs, restarts and end.

`child` is the parent's handle on one process, and `link` is that process's own side. `restart` decides, without I/O,
when a failed child is started again, and `supervisor` applies that in a thread.

A background server keeps a small parent of its own, which only watches for a freeze. A child that has been asked to
stop is killed if it does not: a worker after 5 s, the server of `run` after 10 s, and any other 30 s after its drain. A
child whose parent has died gets SIGTERM within a second, and exits at most 30 s later.

The launcher's agent has its own few lines, because its hosts may run other releases. So has the UCX proxy, because the
protocol cannot import `dspark`. The ranks of a group watch each other over their own connections, since they may run on
other machines.
"""
