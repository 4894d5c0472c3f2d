"""New weights in a running server, and the other routes of a trainer."""
