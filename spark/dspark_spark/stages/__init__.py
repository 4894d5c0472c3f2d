"""Pipeline parallelism: each of several processes holds a range of the target's layers, called a *pipeline stage*.

The processes are the ranks of a `RankGroup`. Rank 0, the *host*, is the last pipeline stage. It also has the embedding,
the LM head, the requests and the drafter, so logits never travel. The other ranks are the earlier pipeline stages in
their order. Each is connected only to the host, which relays between them:

    host (embedding) -> rank 1 -> host -> rank 2 -> ... -> host (last layers, LM head)

`pipeline` loads the stages, and `pipeline_target` makes them look like one `Target`. It cuts each forward pass into
`micro_batches`, which `relay` moves from stage to stage. `follower` is the main loop of every rank but the host.

    time -->     one forward pass over a prompt, in the micro-batches a to f
    rank 1       a  b  c  d  e  f              the first layers
    rank 2          a  b  c  d  e  f           the middle layers
    rank 0             a  b  c  d  e  f        the last layers and the LM head

Pipeline stages share the rendezvous, the heartbeats and the cache messages of tensor-parallel ranks, but run no
collective. They have nothing to do with the stages of an engine step.
"""
