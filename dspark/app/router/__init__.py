"""The router, which puts several replicas of a verifier behind one URL.

It is one process with one queue, one table of conversations, and the journals of its streams. A request passes:

1. the guards of a single server, in `routes.py`;
2. `tickets.py`, which reads what it needs, and `scheduler.py`, which chooses its replica or lets it wait;
3. `replica_search.py`, which sends it over a `replica_link.py`, and again if that replica fails;
4. `routed_request.py` and `journaled_answer.py`, which pass the answer on and move a stream that loses its replica.

`fleet.py` watches the replicas, and `model_vote.py` compares their weights.
`program.py` is the process, and `control.py` is how its supervisor talks to it.

It is our own code because other routers cannot move a stream, and parse bodies with schemas that refuse dspark's
fields (see `tests/dspark/app/router/in_front.py`).
"""
