/* A pass in the compiler's own vectors, for processors that have no code of their own here. */
#define LANES 4
#define TILE 4
#define INSTRUCTIONS "simd_plain.h"
#define CODE step_plain
#include "pass.h"
