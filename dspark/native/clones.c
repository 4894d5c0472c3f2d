/* CPU feature detection for the MULTIVERSIONED functions in builds with clang, which includes `zig cc`.
 *
 * The dispatcher that the compiler generates for target_clones calls __cpu_indicator_init() and reads __cpu_model. The
 * compiler's runtime library normally provides both, but zig's leaves the features empty, which would select the
 * slowest version of every function. So this file defines them.
 *
 * They need a file of their own, because clang 14 crashes if the same file also has a multiversioned function. */
#include "rows.h"

#if defined(HAS_TARGET_CLONES) && defined(__clang__)
#include "step/x86_features.h"

/* The layout and the feature bits are libgcc's. */
struct {
    unsigned vendor, type, subtype, features;
} __cpu_model;

/* Detect the features on the first call. INITIALISED keeps them nonzero on a CPU that has neither extension. */
int __cpu_indicator_init(void)
{
    enum { INITIALISED = 1, AVX2 = 1 << 10, AVX512F = 1 << 15 };
    if (!__cpu_model.features) {
        const int detected = x86_features();
        __cpu_model.features = INITIALISED | (detected & X86_AVX2 ? AVX2 : 0u) | (detected & X86_AVX512 ? AVX512F : 0u);
    }
    return 0;
}
#endif
