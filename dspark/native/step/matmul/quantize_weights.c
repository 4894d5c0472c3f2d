/* Quantises bf16 weights to GGUF's Q8_0 blocks at load time, before pack.c repacks them. The gguf Python package gives
 * the same bytes, but takes half a minute for a billion weights.
 */
#include <string.h>

#include "../common.h"
#include "../threads/threadpool.h"

typedef struct {
    const char *weights;
    int8_t *blocks;
    float *scales;
    int64_t block_count;
} quantize_job;

INLINE float bf16_to_f32(uint16_t bits)
{
    const uint32_t f32_bits = (uint32_t)bits << 16;
    float value;
    memcpy(&value, &f32_bits, sizeof value);
    return value;
}

/* Quantise one thread's share of the blocks. */
static void quantize_share(void *context, int thread_index, int thread_count)
{
    const quantize_job job = *(const quantize_job *)context;
    const int64_t begin = job.block_count * thread_index / thread_count;
    const int64_t end = job.block_count * (thread_index + 1) / thread_count;
    for (int64_t block = begin; block < end; block++) {
        uint16_t weights[BLOCK];
        int8_t quants[BLOCK];
        /* The magnitudes of floats are ordered like their bit patterns, so integers can find the maximum. */
        int16_t amax_bits = 0;
        memcpy(weights, job.weights + block * sizeof weights, sizeof weights);
        for (int i = 0; i < BLOCK; i++) {
            const int16_t abs_bits = weights[i] & 0x7fff;
            amax_bits = abs_bits > amax_bits ? abs_bits : amax_bits;
        }
        const float scale = bf16_to_f32((uint16_t)amax_bits) / 127;
        const float inverse_scale = scale > 1e-38f ? 1 / scale : 0;
        /* This is roundf, in a form that compilers vectorise. */
        for (int i = 0; i < BLOCK; i++) {
            const float x = bf16_to_f32(weights[i]) * inverse_scale;
            quants[i] = (int8_t)(int32_t)(x + __builtin_copysignf(0.49999997f, x));
        }
        job.scales[block] = scale;
        memcpy(job.blocks + block * (2 + BLOCK) + 2, quants, BLOCK);
    }
}

/* Write the quants of `block_count` Q8_0 blocks, and their fp32 `scales`. The caller converts each scale to fp16, and
 * stores it in the first two bytes of its block. */
EXPORT void dspark_step_quantize(const char *weights, int8_t *blocks, float *scales, int64_t block_count, int threads)
{
    dspark_threadpool_run(quantize_share, &(quantize_job){weights, blocks, scales, block_count}, threads);
}
