"""`dspark chaos`: inject faults into real workers and a real server under load, and check every token.

The parts, in the order of a run: `cluster` starts the processes (`processes`, `proxy_handle`). `catalogue` defines the
requests, and `load` sends them with the OpenAI client. `schedule` plans faults from a seed, which `nemesis` injects,
verifies and heals (`faults`). `judge` reports what was wrong.

Invariants: everything listens on loopback; every child is ended by its own process id; a fault that cannot be shown to
have taken effect fails the run. Nothing here imports a role: the roles run as processes.
"""
