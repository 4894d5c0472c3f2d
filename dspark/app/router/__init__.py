"""The router, which puts several replicas of a verifier behind one URL.

It is one process with one queue. If a replica is lost, the router *moves* its streams: other replicas continue them.

1. `routes.py` checks a request's API key and limits, as a single server does.
2. `tickets.py` reads its priority and conversation, and `scheduler.py` chooses its replica or queues it.
3. `replica_search.py` sends it over a connection of `replica_link.py`, and retries if that replica fails.
4. `routed_request.py` relays the answer, and `journaled_answer.py` moves a stream that loses its replica.

`fleet.py` watches the replicas, and `model_vote.py` compares their models.
`program.py` is the process, and `control.py` is how its supervisor talks to it.

An existing router would not do: others cannot move a stream, and parse bodies with schemas that refuse dspark's
fields (see `tests/dspark/app/router/in_front.py`).
"""
