"""`dspark bench jobs`: measures every figure of the manual on one commit, and writes it into its pages.

- `catalogue` lists the jobs, with their models and the peers' settings.
- `served` has the workloads of a running server, `cold` those that include the start, and `quality` what formats cost.
- `testbed` makes the servers, and `second_machine` those that span two machines.
- `measuring` repeats the jobs, `results` stores them, `report` makes tables and a picture, and `pages` publishes those.
- `gpu` has the jobs of `--device`.

An *arm* is one of the configurations that are compared. All arms do the same work, in a shuffled order.
"""
