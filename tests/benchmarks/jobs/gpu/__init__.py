"""`dspark bench jobs --device`: the tests, checks and timings of an NVIDIA GPU, in one command.

- `plan` orders the work as checks of `dspark bench report --device`, each with its own process and time limit.
- `checks` runs the GPU tests and doctor's checks, and `models` writes the random target and drafter.
- `catalogue` lists the timed jobs. `timing` runs them through HTTP, and `kernel_profile` in the engine's process.
- `setting` is what all those processes know, and `figures` stores and tabulates the timings.

A *round* is a decoding step in which the drafter drafts, and the target verifies its drafts.
"""
