"""Writes models of random weights: tiny ones for `dspark doctor`, proofs and tests, and large ones for benchmarks."""
