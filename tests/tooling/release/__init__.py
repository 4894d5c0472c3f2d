"""The release gate, `make release-check`: a short list of checks that must all pass on one commit."""
