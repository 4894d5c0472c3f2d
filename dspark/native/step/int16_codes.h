/* Rounds one head of keys or values to 16-bit integers, in exactly the memory that fp16 would take.
 *
 * A number is its *code* times the head's *unit*, which is a power of two. The unit's exponent has six bits. They are
 * the three lowest bits of the first two codes, which are rounded to the nearest integers that end in those bits. So a
 * product needs no masking, and the KV cache needs no array of scales.
 */
#include "products.h"

/* The largest Euclidean norm of a key's or a query's codes. By Cauchy-Schwarz, their product then fits into 32 bits. */
#define MAX_NORM_IN_CODES 32000
/* The largest code of a value. The rest of a sum's 32 bits is for the softmax weights of a span. */
#define MAX_VALUE_CODE 4096

/* A unit is 2 ^ (exponent - UNIT_BIAS), except that the highest exponent stands for NaN. */
enum { UNIT_BIAS = 32, NAN_EXPONENT = 63, FP32_BIAS = 127 };

INLINE float euclidean_norm(const float *x, int64_t count)
{
    floats squares[2] = {{0}};
    for (int64_t i = 0; i < count; i += COLUMNS)
        BOTH
            squares[h] = fused(load(x + i + h * LANES), load(x + i + h * LANES), squares[h]);
    return sqrtf(sum_of(squares[0] + squares[1]));
}

/* Return the units of LANES heads, given the first and the second code of each. */
INLINE floats units_in(ints first_codes, ints second_codes)
{
    const ints exponents = (first_codes & 7) | (second_codes & 7) << 3;
    return (floats)((exponents + (FP32_BIAS - UNIT_BIAS)) << 23 | (exponents == NAN_EXPONENT));
}

/* Round a head to the finest unit that is above `min_unit`. One that is huge or not finite gets the unit NaN. */
static void encode_int16_head(const float *x, int64_t head_dim, float min_unit, char *codes)
{
    uint32_t bits;
    memcpy(&bits, &min_unit, sizeof bits);
    const int exponent = (int)least(greater((int)(bits >> 23 & 255) + 1 - FP32_BIAS + UNIT_BIAS, 0), NAN_EXPONENT);
    const floats inverse = times_power_of_two(all(1), all(ROUNDING + (float)(UNIT_BIAS - exponent)));
    for (int64_t i = 0; i < head_dim; i += LANES)
        to_shorts(codes + 2 * i, nearest(load(x + i) * inverse));
    const ints low_bits = {exponent & 7, exponent >> 3};
    const ints marked = nearest((load(x) * inverse - as_floats(low_bits)) * 0.125f) << 3 | low_bits;
    const int16_t first_pair[] = {(int16_t)marked[0], (int16_t)marked[1]};
    memcpy(codes, first_pair, sizeof first_pair);
}

INLINE void encode_int16_key(const float *x, int64_t head_dim, char *codes)
{
    encode_int16_head(x, head_dim, euclidean_norm(x, head_dim) * (1.0f / MAX_NORM_IN_CODES), codes);
}

INLINE void encode_int16_value(const float *x, int64_t head_dim, char *codes)
{
    encode_int16_head(x, head_dim, magnitude(x, head_dim) * (1.0f / MAX_VALUE_CODE), codes);
}
