"""`make release-check` runs every check that `make ci` leaves out, and keeps each result with its commit."""
