"""Working ahead: while the target verifies a round, the drafter prepares the next one for the likeliest outcomes.

An *outcome* is what the verifier commits: some of the drafts, and one token of its own. A *guess* is an outcome for
which drafts are being prepared. If the next STEP brings one of the guesses, that is a *hit*. The reply then usually
leaves without a pass, and can be deeper, since its drafts have cost the verifier no time. After a *miss* the worker
drafts as if it had not worked ahead.

Several guesses advance in each pass, as branches of a token tree on top of the request's KV cache. On a CPU such a pass
costs little more than one for a single token.

- `guesses` lists the outcomes and their probabilities, and says what a further draft is worth.
- `greedy_guesses` prepares the likeliest tokens, which takes no random numbers and is exact in every acceptance mode.
- `sampled_guesses` draws the drafts of the `ratio` mode in advance, so that more of them are accepted.
- `logit_guesses` serves that mode where drawing in advance is not possible, but the round itself can draw.
- `verifier_stats` learns how long a verification takes, and how many drafts the verifier takes.

Source: speculative speculative decoding, arXiv 2603.03251.

A prepared reply need not have the bytes that it would have had otherwise. Equal bytes would forbid drafting deeper
after a hit, and exactness needs only that no draw decides its own round's depth or time. The worker starts no pass that
is expected to delay the next round by more than it saves.

On dspark's CPU kernels, a pass advances six guesses. On torch, on llama.cpp, on several ranks, or with sliding windows
much shorter than the context, it advances one. A recurrent state cannot undo a wrong guess. With more than two
requests, nearly every batch has a wrong guess to wait for.
"""
