"""Typed questions about an input, answered with probabilities: /v1/decisions and /v1/systemone."""
