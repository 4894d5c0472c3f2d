"""Simulates households of unequal machines that come and go, and runs a server's real decisions on them.

The production code is `LayoutPolicy` with its `LayoutPlanner`, the cuts and the limits of the caches. Machines,
downloads, loads and requests are toys that only take virtual time. A household follows from (seed, number) alone.

- `drawing` draws the model, the machines and the events of an hour.
- `evening` takes the steps that the decisions ask for, through that hour and some calm ones after it.
- `rules` says what must hold. It finds out what fits by trying every cut, and shares no arithmetic with the planner.

It does not cover the supervisor's thread, the memory plan of the start, or the hand-over of cached prefixes.
"""
