"""Prompt lookup: drafts that the verifier makes without a model, by continuing a match of the text's last tokens.

The match may lie in the request's own text, in its `prediction` (OpenAI's predicted outputs), or in an earlier answer.

- `matches` finds and follows matches.
- `proposer` turns a request's best match into drafts, with their probabilities of acceptance.
- `choice` decides whether these drafts replace a worker's, and how many are verified.
- `earlier_answers` decides which requests may share remembered answers.

It needs no message to a worker: the verifier has the text, and knows the match before it chooses a depth.
"""
