"""The release whose manual must keep working, and the exceptions. Each has its upgrade step in the changelog."""

PROMISED_RELEASE = "9f27983e"
"""The commit of 0.10.0. Of earlier releases only the stored data is compared."""

REMOVED_BENCHMARKS = (
    *("answers", "compute", "deepseek-v4", "features", "load", "long-context", "peers", "plot", "prefixes", "step"),
    *("vllm", "vllm-memory", "wire"),
)
REMOVED_COMMANDS = tuple(f"dspark bench {name}" for name in REMOVED_BENCHMARKS)
REMOVED_OPTIONS = ("dspark bench perplexity --compact-ranks",)


def is_removed(command):
    """Return whether a command line begins with a removed command or option."""
    words = command.removeprefix(".venv/bin/").split()
    return any(words[: len(removed.split())] == removed.split() for removed in REMOVED_COMMANDS + REMOVED_OPTIONS)
