"""A toy server that stores one prompt in a folder of `--prefix-cache-dir`, and reports its hit there."""

from dspark_spark.engine.cache.prefix_files import PrefixFiles
from tests.support.cache_server import Server

PROMPT = [5 + number * number % 191 for number in range(330)]


def cached(folder):
    server = Server(files=PrefixFiles(folder, 1 << 20, "the weights"))
    try:
        return server.cached(PROMPT, cache_salt="a scope")
    finally:
        server.engine.stop()
