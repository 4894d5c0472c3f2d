"""`dspark bench jobs`: one table of every job, for this build, another build and the fastest peer.

- `catalogue` lists the jobs, with their models and the peers' settings.
- `served` has the workloads of a running server, and `cold` those that include the start.
- `testbed` makes the servers, `measuring` shares the time budget, and `report` writes the table and the picture.
- `gpu` has the jobs of `--device`.

An *arm* is one of the programs that are compared. In each repetition, all arms do the same work in a shuffled order.
"""
