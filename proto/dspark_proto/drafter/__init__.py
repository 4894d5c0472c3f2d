"""The drafter's side of a connection, which takes context and requests for drafts, and answers with replies."""
