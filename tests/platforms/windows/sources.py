"""The source files that run on every system."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
NOT_ON_WINDOWS = re.compile(
    r"dspark/((bench|conformance|soak)/(?!\w*commands?\.py|options\.py|wrong_usage\.py)"
    r"|app/(data_parallel/|launcher/|router/|serving/rank_process)|parallel/)"
    r"|spark/dspark_vllm/|proto/(examples/|dspark_proto/(codec_pipe/|transports/ucx))"
)
"""The tools that test and measure, the launcher, the router and rank groups are refused there.
vLLM and UCX exist only for Linux."""
_ALL = (
    path.relative_to(ROOT).as_posix()
    for room in ("dspark", "proto", "spark", "workers")
    for path in (ROOT / room).rglob("*.py")
)
EVERYWHERE = sorted(name for name in _ALL if not NOT_ON_WINDOWS.match(name))
