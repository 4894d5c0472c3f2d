"""The deterministic simulator: production protocol classes under a virtual clock and a seeded network.

A *world* is one or two Spark groups and one to three workers in one thread.
Invariants: everything follows from (seed, world); nothing reads a real clock, an address, a hash
order or a global random number; every consumed token is checked by an oracle that shares no code with what it checks.

The simulator runs this production code:

- `Engine.run_stage`, with adaptive depth, the prefix cache, request groups, chunked prefill, preemption, the audit,
  prompt lookup, all acceptance modes, and two steps in flight;
- the pool, the links, and both ends of the protocol with their framing and staging;
- `RankGroup`, with its heartbeats and the three ways to split sampling between ranks;
- `Pipeline.load`, `PipelineTarget` with its micro-batches, `StageRelay`, `MessageLink` and the loop of the other
  pipeline stages.

The network, threads, clocks, users and the worker's loop are toys. The target and the drafter are tables of 64
distributions over 8 to 64 tokens.

The package `households` is a second, smaller simulation: of the decisions about a model that is split over paired
machines.

To extend the simulator:

- For a new fault, add its name to `tests/lab/sim/faults.py`. Write a method in `nemesis.py` or `network.py` that sets
  `injected` when the fault takes hold, and `verified` when its effect is seen.
- For a new source of drafts, add its name to `Source` and `SOURCES`, and describe it in `toy_drafter`. Make its drafts
  in `ToyWorker._draft` and again in `Oracle._ideal`.
- Keep worlds repeatable. Draw random numbers from `branch(seed, "world", number, component)`. Never read a real clock,
  iterate over a set of names, or depend on `id()`.

Write a direct test for each bug that it finds. A seed is no regression test, because any change to the engine or the
simulator gives it another world.

It does not cover `EngineRunner`, HTTP, logit edits, stop strings or `--prefix-cache-dir`. Nor does it cover more than
two tensor-parallel ranks, their rendezvous, shared memory, gloo or NCCL. Of pipeline stages, it leaves out
`Pipeline.choose_layers`, a second load on one group, image spans, and a socket whose buffer is full.
"""
