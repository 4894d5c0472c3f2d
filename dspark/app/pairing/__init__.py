"""Remote drafting, layer offload, tensor parallelism and pipeline stages between paired machines.

The package `network` provides an encrypted link between a *host*, which runs `dspark serve`, and each *guest*,
which runs `dspark join`. This package decides what travels over that link.

The host sends a *task*: the model files and the options of a drafter worker. Files are described as *pieces*, which
are byte ranges with a SHA-256 digest, so that a guest downloads only the tensors that its worker reads.

`pairing_list` is `dspark pairings`, on either machine.

On the host:

- `inviting` opens the port for guests.
- `offering` publishes the task and serves its pieces, which `task_files` lists.
- `drafting_guests` presents the guests to the verifier as workers.
- `borrowing` offloads layers of the target to guests.

On a guest:

- `joined` is the main loop of `dspark join`.
- `task_runner` runs the task's worker, after `fetching` has downloaded its files into the `task_cache`.
- `lending` runs the RPC server to which the host offloads layers.

The package `compute` has both sides of splitting the target with guests.
"""
