"""The laboratory: the proof, simulator, model checker, chaos runs, fuzzer and mocks, each beside its tests."""
