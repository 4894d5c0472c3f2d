"""Tensor parallelism with a paired machine: `dspark join --compute` makes a guest the second rank of the target.

The host opens a stream to the guest's `compute` service, on which the two exchange the messages of `control`. The
ranks' own traffic bypasses the link, whose tunnel is too slow for a hundred exchanges in a pass, and uses the
connections of `tls`. The stream stays open while the guest is a rank, so a lost link, a revoked pairing or a withdrawn
permission ends the group too.

On the host:

- `supervisor` decides when the running server splits its target, and when it computes alone again.
- `roster` holds each guest's status and backoff, and `engine_access` reaches into the engine's thread.
- `partner` negotiates with one guest, from the measurements of `probes` to a rank group.
- `sizing` chooses the shares, and predicts the gain. `live_gain` estimates it from real requests.
- `refusing` answers the offers that a server cannot take.
- `oversized` waits for a guest at start-up, if the target does not fit this machine.

On a guest, `service` answers the host and downloads the weights, and `rank_main` is the process that computes.
"""
