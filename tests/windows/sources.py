"""The source files that run on every system."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
NOT_ON_WINDOWS = re.compile(
    r"dspark/(lab/(?!commands/)|app/(data_parallel/|launcher/|router/|serving/rank_process)|parallel/)"
    r"|spark/dspark_vllm/|proto/(examples/|dspark_proto/(codec_pipe/|transports/ucx))"
)
"""The laboratory, the launcher, the router and rank groups are refused there, and vLLM and UCX exist only for Linux."""
_ALL = (
    path.relative_to(ROOT).as_posix()
    for room in ("dspark", "proto", "spark", "workers")
    for path in (ROOT / room).rglob("*.py")
)
EVERYWHERE = sorted(name for name in _ALL if not NOT_ON_WINDOWS.match(name))
