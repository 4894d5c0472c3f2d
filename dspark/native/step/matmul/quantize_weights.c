/* Quantises bf16 weights to GGUF's Q8_0, Q5_1 or Q4_1 blocks at load time, before pack.c repacks them. The gguf Python
 * package gives the same bytes, but takes half a minute for a billion weights.
 */
#include <string.h>

#include "../common.h"
#include "../threads/threadpool.h"

typedef struct {
    const char *weights;
    uint8_t *blocks;
    float *scales;
    int64_t block_count;
    int bits;
} quantize_job;

INLINE float bf16_to_f32(uint16_t bits)
{
    const uint32_t f32_bits = (uint32_t)bits << 16;
    float value;
    memcpy(&value, &f32_bits, sizeof value);
    return value;
}

/* Write the quants of a Q8_0 block, and its scale. */
INLINE void quantize_symmetric(const uint16_t weights[BLOCK], uint8_t *out, float *scale)
{
    int8_t quants[BLOCK];
    /* The magnitudes of floats are ordered like their bit patterns, so integers can find the maximum. */
    int16_t amax_bits = 0;
    for (int i = 0; i < BLOCK; i++) {
        const int16_t abs_bits = weights[i] & 0x7fff;
        amax_bits = abs_bits > amax_bits ? abs_bits : amax_bits;
    }
    *scale = bf16_to_f32((uint16_t)amax_bits) / 127;
    const float inverse_scale = *scale > 1e-38f ? 1 / *scale : 0;
    /* This is roundf, in a form that compilers vectorise. */
    for (int i = 0; i < BLOCK; i++) {
        const float x = bf16_to_f32(weights[i]) * inverse_scale;
        quants[i] = (int8_t)(int32_t)(x + __builtin_copysignf(0.49999997f, x));
    }
    memcpy(out, quants, BLOCK);
}

/* Map the bits of a bf16 to an integer with the same order, or back, by inverting the magnitude of a negative one. */
INLINE int16_t toggle_ordered(int16_t bits) { return bits ^ (bits >> 15 & 0x7fff); }

/* Write the quants of a Q4_1 or Q5_1 block, and its scale and minimum. */
INLINE void quantize_with_min(int bits, const uint16_t weights[BLOCK], uint8_t *out, float scale_and_min[2])
{
    uint8_t quants[BLOCK];
    int16_t lowest = INT16_MAX;
    int16_t highest = INT16_MIN;
    for (int i = 0; i < BLOCK; i++) {
        const int16_t ordered = toggle_ordered((int16_t)weights[i]);
        lowest = ordered < lowest ? ordered : lowest;
        highest = ordered > highest ? ordered : highest;
    }
    const float min = bf16_to_f32((uint16_t)toggle_ordered(lowest));
    const float scale = (bf16_to_f32((uint16_t)toggle_ordered(highest)) - min) / (float)((1 << bits) - 1);
    const float inverse_scale = scale > 1e-38f ? 1 / scale : 0;
    for (int i = 0; i < BLOCK; i++)
        quants[i] = (uint8_t)(int32_t)((bf16_to_f32(weights[i]) - min) * inverse_scale + 0.5f);
    scale_and_min[0] = scale;
    scale_and_min[1] = min;
    for (int i = 0; bits == 5 && i < BLOCK; i += 8) {
        uint64_t eight_quants;
        memcpy(&eight_quants, quants + i, sizeof eight_quants);
        /* The product gathers the fifth bits of eight bytes in its top byte. */
        *out++ = (uint8_t)((eight_quants >> 4 & 0x0101010101010101) * 0x0102040810204080 >> 56);
    }
    for (int i = 0; i < BLOCK / 2; i++)
        out[i] = (uint8_t)((quants[i] & 15) | quants[i + BLOCK / 2] << 4);
}

/* Quantise one thread's share of the blocks. */
static void quantize_on_thread(void *context, int thread_index, int thread_count)
{
    const quantize_job job = *(const quantize_job *)context;
    const int64_t begin = job.block_count * thread_index / thread_count;
    const int64_t end = job.block_count * (thread_index + 1) / thread_count;
    const int header_bytes = job.bits == 8 ? 2 : 4;
    for (int64_t block = begin; block < end; block++) {
        uint16_t weights[BLOCK];
        uint8_t *quants = job.blocks + block * (header_bytes + BLOCK * job.bits / 8) + header_bytes;
        memcpy(weights, job.weights + block * sizeof weights, sizeof weights);
        if (job.bits == 8)
            quantize_symmetric(weights, quants, job.scales + block);
        else
            quantize_with_min(job.bits, weights, quants, job.scales + 2 * block);
    }
}

/* Write the quants of `block_count` blocks with 8, 5 or 4 `bits`. `scales` gets each block's fp32 scale and, below 8
 * bits, its minimum. The caller converts those to fp16, and stores them at the start of their block. */
EXPORT void dspark_step_quantize(const char *weights, uint8_t *blocks, float *scales, int64_t block_count, int bits,
                                 int threads)
{
    dspark_threadpool_run(quantize_on_thread, &(quantize_job){weights, blocks, scales, block_count, bits}, threads);
}
