"""The routes by which a trainer controls a server: new weights, pause, resume, abort, and a reset of the prefix cache.

They have vLLM's names, and exist only with `--weights-dir`.

- `paths` names them, and `api` reads their requests. The router has the same routes, and uses both too.
- `gate` keeps each answer within one set of weights.
- `dispatch` puts the routes and the gate in front of an application.
- `routes` answers for one server.
"""
