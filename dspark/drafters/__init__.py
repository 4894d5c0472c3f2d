"""The drafters that run in a worker.

Each kind of drafter has a folder with its checkpoint reader and its network. `kind` defines their common interface.

These terms recur in all of them:

- *Taps* are the hidden states of some target layers, which vLLM calls auxiliary hidden states.
- The *anchor* is a request's last committed token, and a *chain* is the anchor with the draft tokens after it.
- A *block* is all draft positions of a request, if the drafter computes them in one forward pass.
- The *confidence* of a draft token is the drafter's estimate of the probability that the target accepts it.
"""
