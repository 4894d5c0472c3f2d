"""The model runner of the engine `cuda`, which drafts, verifies and samples on the GPU.

- `runner` is the `ModelRunner`, and turns requests into arrays and verdicts into outcomes.
- `device_round` has the round's CUDA graphs and buffers. Start reading there.
- `round_results` brings its drafts and verdicts to the host, and `verdicts_in_flight` hands them to the next round.
- `sampled_requests` tells the device's sampler about the requests.
- `scoring` reads logprobs.
- `loading` puts a runner together.
"""
