"""Computing with paired machines: `dspark join --compute` gives a guest a part of the target.

A *layout* says how the target is split. Either one guest is the second of two tensor-parallel ranks, or up to seven
guests are pipeline stages. In both cases, host and guests form a `RankGroup`.

The host opens a stream to each guest's `compute` service, on which the two exchange the messages of `control`. The
group's own traffic bypasses the link, whose tunnel is too slow for a hundred exchanges in a pass, and uses the
connections of `tls`. The stream stays open while the guest computes, so a lost link, a revoked pairing or a withdrawn
permission ends the group too.

On the host:

- `decisions` says when to measure, change the layout, wait and dismiss, without any I/O. It asks for `steps`, keeps the
  `backoffs`, and takes its sentences from `explanations`.
- `supervisor` takes those steps for a running server. `paired_parts` passes its groups to the `SplitServer`.
- `oversized` finds out at start-up whether the target needs guests, and `gathering` waits for them.
- `layouts` predicts and chooses the layout, from the measurements of `probes`. `shares` sizes the parts of two ranks.
- `gains` says what a layout gains, by the passes that `pass_log` has recorded before and after the split.
- `partner` negotiates with one guest, and `partners` makes a group of several. `layer_files` lists their downloads.
- `roster` holds each guest's status. `trials` times the passes, through `engine_access` to the engine's thread.
- `refusing` answers the offers that a server cannot take.

On a guest, `service` answers the host and downloads the weights. `rank_process` starts `rank_main`, which computes.

A server whose target fits starts alone, and replaces its target when a guest joins or is lost. So the gain is measured
and not assumed, and a fallback always fits.

A lost guest ends its group. The other guests keep their negotiation and their files, and start a new process
for the next group. If the target fits the host, it is loaded whole first, so that requests do not wait while they
download further layers.
"""
