"""The benchmarks for dspark's developers. `commands` adds some to `dspark bench`, and each `bench_*` is a script."""
