"""The verifier's side of a connection, which asks a drafter for drafts and never trusts the answers."""
