"""`dspark bench`: the benchmarks with which users measure their own machine, model and drafter."""
