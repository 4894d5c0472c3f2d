"""Splits the target model across paired machines, for `dspark join --compute`.

A *layout* says how the target is split: into two tensor-parallel ranks, or into pipeline stages on the host and up to
seven guests. In both cases, host and guests form a `RankGroup`.

The host opens a stream to each guest's `compute` service, on which the two *negotiate* with the messages of `control`.
Activations bypass the paired link, because its tunnel is too slow for a hundred exchanges per forward pass. They use
the connections of `tls`. The stream stays open while the guest computes, so a lost link, a revoked pairing or a
withdrawn permission ends the group too.

On the host:

- `decisions` is the policy, without I/O: when to measure, change the layout, wait and dismiss. It returns `steps`,
  keeps the `backoffs`, and takes its messages from `explanations`.
- `supervisor` executes the steps in a running server. `paired_parts` passes the new groups to the `SplitServer`.
- `oversized` finds out at start-up whether the target needs guests, and `gathering` waits for them.
- `layouts` predicts and chooses the layout, from the measurements of `probes`. `shares` sizes the shards of two ranks.
- `speedups` estimates a layout's speedup from the passes that `pass_log` has recorded before and after the split.
- `negotiation` talks to a single guest, and `negotiations` forms a group of several. `layer_files` lists their
  downloads.
- `roster` holds each guest's status. `trials` times passes in the engine thread, through `engine_access`.
- `refusing` answers offers when the server cannot split its target.

On a guest, `service` answers the host and downloads the weights. `rank_process` starts `rank_main`, which computes.

If the target fits the host, the server starts alone, and reloads the target when a guest joins or is lost. So the
speedup can be measured against the unsplit target, and the server can always fall back to that target.

A lost guest ends its group. The other guests keep their negotiation and their files, and start a new process for the
next group. If the target fits the host, it is loaded whole first, so that requests do not wait while the guests
download further layers.
"""
