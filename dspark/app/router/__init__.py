"""The router, which puts the replicas of one or several models behind one URL.

It is one process with one queue for each model. If a replica is lost, the router *moves* its streams: other replicas
continue them.

1. `routes.py` checks a request's API key and limits, as a single server does. `models.py` finds its model.
2. `tickets.py` reads its priority and conversation, and `scheduler.py` chooses its replica or queues it.
3. `replica_search.py` sends it over a connection of `replica_link.py`, and retries if that replica fails.
4. `routed_request.py` relays the answer, and `journaled_answer.py` moves a stream that loses its replica.

`fleet.py` watches a model's replicas through `reports.py`, and `model_vote.py` compares their identities.
`overview.py` lists the models.
`program.py` is the process, and `control.py` is how its supervisor talks to it.

An existing router would not do: others cannot move a stream, and parse bodies with schemas that refuse dspark's
fields (see `tests/dspark/app/router/in_front.py`).
"""
