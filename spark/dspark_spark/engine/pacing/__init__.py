"""Adaptive speculation: how many drafts the engine asks for and verifies, and when it pauses speculation.

The aim is the most committed tokens per second. The cost model of one engine step is:

    batch tokens = one anchor for each decoding request + all drafts
    seconds      = drafting(deepest chain) + forward pass(batch tokens) + sampling per token * batch tokens
    committed    = the sum over the requests of 1 + a1 + a1 * a2 + ..., up to each request's depth

An *anchor* is a request's last committed token, a *chain* is its drafts of one step, and its *depth* is their number.
Here ai is the probability that draft i is accepted if all before it are. Every term is measured on the running server.

- `pass_times` measures the forward pass, `curve_fit` smooths those times, and `draft_times` measures drafting.
- `acceptance_rates` estimates the ai, and `depth` chooses the depths that maximize committed / seconds.
- `early_stop` shortens the proposals that come back, with the drafter's confidences in place of those rates.
- `account` records what speculation has really gained, and pauses it where it loses time.
- `backoff` decides how much bookkeeping a step does during such a pause.
- `request_groups` overlaps drafting with verification, and `group_choice` measures whether that is faster.

None of this changes the distribution of the output, because no decision about a draft depends on that draft.

In a MoE model, tokens of one request share more experts than tokens of different requests. So the planner corrects its
times separately for each number of requests.
"""
