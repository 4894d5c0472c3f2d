/* bf16 to the codes of GGUF's Q8_0. The gguf library gives the same bytes, but takes half a minute for a billion
 * weights. */
#include <string.h>

#include "step.h"

typedef struct {
    const char *weights;
    int8_t *blocks;
    float *scales;
    int64_t count;
} quantizing;

INLINE float widened(uint16_t bits)
{
    return (union {
               uint32_t bits;
               float value;
           }){(uint32_t)bits << 16}
        .value;
}

static void quantize_work(void *context, int number, int members)
{
    const quantizing q = *(const quantizing *)context;
    for (int64_t b = q.count * number / members, end = q.count * (number + 1) / members; b < end; b++) {
        uint16_t weights[BLOCK];
        int8_t codes[BLOCK];
        int16_t top = 0; /* magnitudes are ordered like their bits */
        memcpy(weights, q.weights + b * sizeof weights, sizeof weights);
        for (int i = 0; i < BLOCK; i++) {
            const int16_t size = weights[i] & 0x7fff;
            top = size > top ? size : top;
        }
        const float scale = widened((uint16_t)top) / 127, inverse = scale > 1e-38f ? 1 / scale : 0;
        for (int i = 0; i < BLOCK; i++) { /* roundf, in a form that compilers vectorise */
            const float x = widened(weights[i]) * inverse;
            codes[i] = (int8_t)(int32_t)(x + __builtin_copysignf(0.49999997f, x));
        }
        q.scales[b] = scale;
        memcpy(q.blocks + b * (2 + BLOCK) + 2, codes, BLOCK);
    }
}

/* `count` blocks. The caller puts each scale, as a half, into the two bytes in front of its codes. */
EXPORT void dspark_step_quantize(const char *weights, int8_t *blocks, float *scales, int64_t count, int threads)
{
    dspark_team_run(quantize_work, &(quantizing){weights, blocks, scales, count}, threads);
}
