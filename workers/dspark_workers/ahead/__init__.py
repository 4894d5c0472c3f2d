"""Working ahead: while the target verifies a round, the drafter prepares the next one for the likeliest outcomes.

An *outcome* is what the verifier commits: some of the drafts, and one token of its own. A *guess* is an outcome for
which drafts are being prepared. If the verifier's next request for drafts (STEP) reports one of the guesses, that is a
*hit*. The worker can then usually reply without a forward pass, and with more drafts, since the verifier has not waited
for them. After a *miss* the worker drafts as if it had not worked ahead.

Several guesses advance in each pass, as branches of a token tree on top of the request's KV cache. On a CPU such a pass
costs little more than one for a single token.

- `guesses` lists the outcomes and their probabilities, and says what a further draft is worth.
- `greedy_guesses` prepares the likeliest tokens, which takes no random numbers and is exact in every acceptance mode.
- `sampled_guesses` samples drafts in advance for rejection sampling (the `ratio` mode), so that more are accepted.
- `logit_guesses` computes only the logits in advance, for rejection sampling where `sampled_guesses` cannot be used.
- `verifier_stats` learns how long a verification takes, and how many drafts the verifier takes.

Source: speculative speculative decoding, arXiv 2603.03251.

A prepared reply may differ from the reply without working ahead. The output stays exact as long as a round's random
draws decide neither its number of drafts nor its latency. The worker starts no pass that is expected to delay the next
round by more time than it saves.

On dspark's CPU kernels, a pass advances six guesses. On torch, on llama.cpp, on several ranks, or with sliding windows
much shorter than the context, it advances one. Models with a recurrent state do not work ahead, since they cannot undo
a wrong guess. Nor does a worker with more than two requests, since one miss delays the whole batch.
"""
