"""Version numbers of dspark's arithmetic, which are part of the cache keys of the files in `--prefix-cache-dir`.

A stored prefix must have the bits that computing it again would give. Its key therefore has these versions and not the
package's, so that an upgrade keeps the files unless it really computes something else.

The packed engine has one arithmetic on all processors, so its keys do not depend on the instruction set.

Raise `VERSION` with any change to the bits or the byte layout of saved KV entries, states or taps, in any engine.
`tests/dspark/models/engines/test_arithmetic.py` has the known bits of the current version. A new release of llama.cpp
or torch needs no new version, because the key covers theirs too.
"""

VERSION = 1

BYTE_ATTENTION_VERSION = 2
"""Raise this instead of `VERSION` if only `attend_int8.h` has changed, so that other formats still hit.

That is the packed engine's attention over an 8-bit KV cache, in models without an indexer.
"""

INT16_ATTENTION_VERSION = 1
"""The same for `attend_int16.h` and `kv_int16.h`, the default KV cache of that engine."""

KV_TRANSFORM_VERSION = 1
"""The same for `kv_transform.h` and `kv_transforms.py`. It affects only 8-bit caches that have such a transform."""

KEY_BIAS_VERSION = 2
"""The same for what `kv_transforms.py` computes from key biases. It affects only 8-bit caches of such models."""

DELTA_NET_VERSION = 2
"""The same for `layers/delta_net.h` and the decays computed at load. It affects only models with such layers."""

ALL_VERSIONS = (
    VERSION,
    BYTE_ATTENTION_VERSION,
    INT16_ATTENTION_VERSION,
    KV_TRANSFORM_VERSION,
    KEY_BIAS_VERSION,
    DELTA_NET_VERSION,
)
"""Ranks compare these, because all checkouts between two releases report the same version of dspark."""

LABEL = "dspark 0.5.0.dev0" if VERSION == 1 else f"arithmetic {VERSION}"
"""`VERSION` as it appears in a cache key. The first release with prefix files wrote its own version number there."""

PACKED_KERNELS_LABEL = "avx2"
"""What the packed (CPU) engine's cache keys have in place of the instruction set.

Up to 0.8.0, each set had its own bits and byte layout, and its name in the keys. All sets now compute what AVX2 did.
So old files from AVX2 are cache hits on every processor, and old files from other sets never are.
"""
