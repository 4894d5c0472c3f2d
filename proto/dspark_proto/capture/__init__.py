"""Records, explains and replays the traffic between a verifier and a drafter, and injects faults into it.

A *capture* is a `.dspcap` file of frames, which `CaptureWriter` and `CaptureReader` handle. `explain_frame` and
`explain_capture` describe frames, `replay` compares a drafter's answers with captured answers, and `FaultProxy` is a
proxy that records frames and injects faults. The protocol's core does not depend on this package.
"""
