"""Calls functions in a child process, so that their crash, hang or memory costs the caller only that call.

`parent` starts the child and makes the calls. The child is a module that runs `child.serve`. `messages` is the format
between them. For a child that is a server, with heartbeats and restarts, see `process.children`.

Invariants:

- The child ends when its standard input is closed, and therefore with its parent. It kills its own descendants then.
- A child refuses a parent with another `link.PROTOCOL_VERSION`, since the package may have been upgraded meanwhile.
- Calls have numbers, so several threads may call at once.
- Only JSON and bytes cross the pipes. What a function or a library prints goes to the child's log.
"""
