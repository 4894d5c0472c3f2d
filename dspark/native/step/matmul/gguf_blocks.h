/* Reads the quantised block types of GGUF into one common form, from which pack.c writes panels. Nothing is rounded.
 *
 * The byte offsets here are those of ggml's `block_*` structures. Each `unpack_*` function gets `src`, the start of 256
 * weights in the file, and extracts their 32-weight block number `block`, from 0 to 7. GGUF_TYPE is a constant after
 * inlining. Quants are processed eight at a time, as the bytes of a 64-bit word with the first weight lowest.
 */
#ifndef DSPARK_STEP_MATMUL_GGUF_BLOCKS_H
#define DSPARK_STEP_MATMUL_GGUF_BLOCKS_H

#include <string.h>

#include "../common.h"

/* The supported GGUF types, as X(name, ggml_type number, packed format, bytes per 256 weights in the file).
 *
 * Q2_0_MERGED is not a ggml type. Python passes it for Q2_0 after checking that both blocks of a pair share a scale. */
#define GGUF_QUANT_TYPES(X)                                                                                            \
    X(Q8_0, 8, Q8_0, 272)                                                                                              \
    X(Q4_0, 2, Q4_0, 144)                                                                                              \
    X(Q4_1, 3, Q4_1, 160)                                                                                              \
    X(Q5_0, 6, Q5_1, 176)                                                                                              \
    X(Q5_1, 7, Q5_1, 192)                                                                                              \
    X(Q2_K, 10, Q2_K, 84)                                                                                              \
    X(Q3_K, 11, Q3_K, 110)                                                                                             \
    X(Q4_K, 12, Q4_K, 144)                                                                                             \
    X(Q5_K, 13, Q5_K, 176)                                                                                             \
    X(Q6_K, 14, Q6_K, 210)                                                                                             \
    X(MXFP4, 39, MXFP4, 136)                                                                                           \
    X(NVFP4, 40, NVFP4, 144)                                                                                           \
    X(IQ4_NL, 20, IQ4_NL, 144)                                                                                         \
    X(IQ4_XS, 23, IQ4_XS, 136)                                                                                         \
    X(IQ3_S, 21, IQ3_S, 110)                                                                                           \
    X(IQ3_XXS, 18, IQ3_XXS, 98)                                                                                        \
    X(IQ2_S, 22, IQ2, 82)                                                                                              \
    X(IQ2_XS, 17, IQ2, 74)                                                                                             \
    X(IQ2_XXS, 16, IQ2, 66)                                                                                            \
    X(IQ1_M, 29, IQ1_M, 56)                                                                                            \
    X(IQ1_S, 19, IQ1_S, 50)                                                                                            \
    X(TQ2_0, 35, TQ, 66)                                                                                               \
    X(TQ1_0, 34, TQ, 54)                                                                                               \
    X(Q2_0, 42, Q2_G64, 72)                                                                                            \
    X(PQ2_0, 142, Q2_G128, 68)                                                                                         \
    X(PTQ1_0, 143, Q2_G128, 56)                                                                                        \
    X(Q2_0_MERGED, 255, Q2_G128, 72)

#define GGUF_ENUMERATOR(name, type_id, format, bytes) GGUF_##name = type_id,
enum gguf_type { GGUF_F32 = 0, GGUF_F16 = 1, GGUF_BF16 = 30, GGUF_QUANT_TYPES(GGUF_ENUMERATOR) };

/* One block of 32 weights, of any GGUF type. The packer ignores the fields that its layout lacks. */
typedef struct {
    uint16_t scale;        /* the fp16 d of the block or of its super-block */
    uint16_t min;          /* the fp16 dmin, or NVFP4's second scale */
    uint8_t sub_scales[2]; /* the block's one-byte fields: its scale and min, or one for each half */
    uint64_t quants[4];    /* one byte per weight */
} unpacked_block;

/* Loop over the four words of `unpacked_block.quants`. */
#define EACH_WORD(i) UNROLLED_BY(4) for (int i = 0; i < 4; i++)
#define ONE_PER_BYTE 0x0101010101010101u /* Multiplying a byte by this repeats it in all eight bytes of a word. */

/* Read a little-endian integer of up to eight bytes. */
INLINE uint64_t read_uint(const uint8_t *src, const size_t bytes)
{
    uint64_t value = 0;
    memcpy(&value, src, bytes);
    return value;
}

INLINE uint16_t read_u16(const uint8_t *src) { return (uint16_t)read_uint(src, /*bytes=*/2); }

/* Extract `bit_count` bits, from `first_bit` on, from each of eight bytes. */
INLINE uint64_t extract_bit_fields(const uint8_t *src, int first_bit, const int bit_count)
{
    return read_uint(src, /*bytes=*/8) >> first_bit & ((1u << bit_count) - 1) * ONE_PER_BYTE;
}

/* Expand the lowest eight bits to eight bytes, each 0 or 1. */
INLINE uint64_t bits_to_bytes(uint64_t bits)
{
    /* Byte i keeps only bit i of a copy. Adding 127 then carries into its top bit if that bit was set. */
    const uint64_t isolated = (bits & 255) * ONE_PER_BYTE & 0x8040201008040201u;
    return (isolated + 127 * ONE_PER_BYTE) >> 7 & ONE_PER_BYTE;
}

INLINE int read_nibble(const uint8_t *src, int i) { return src[i / 2] >> i % 2 * 4 & 15; }

/* Read 16 bytes whose low nibbles are weights 0 to 15, and whose high nibbles are weights 16 to 31. */
INLINE void unpack_nibbles(const uint8_t *src, unpacked_block *out)
{
    EACH_WORD(i)
        out->quants[i] = extract_bit_fields(src + i % 2 * 8, i / 2 * 4, /*bit_count=*/4);
}

INLINE void add_fifth_bits(const uint8_t *src, unpacked_block *out)
{
    EACH_WORD(i)
        out->quants[i] |= bits_to_bytes(src[i]) << 4;
}

/* Read the 2-bit quants of one block, where four blocks share each run of 32 bytes. */
INLINE void unpack_two_bits(const uint8_t *src, int block, unpacked_block *out)
{
    EACH_WORD(i)
        out->quants[i] = extract_bit_fields(src + block / 4 * 32 + 8 * i, block % 4 * 2, /*bit_count=*/2);
}

/* Multiply an fp16 number by -2^power. This is exact, because real scales are far from overflowing. */
static uint16_t negate_and_scale_f16(uint16_t f16_bits, int power)
{
    const uint16_t exponent = f16_bits >> 10 & 31;
    const uint16_t sign = ~f16_bits & 0x8000;
    if (exponent)
        return sign | (uint16_t)((f16_bits & 0x7fff) + (power << 10));
    /* The input is subnormal. If the result is not, move the excess into the exponent. */
    uint32_t fraction = (uint32_t)(f16_bits & 0x3ff) << power;
    uint16_t exponent_steps = 0;
    while (fraction >= 0x800) {
        fraction >>= 1;
        exponent_steps++;
    }
    return sign | (uint16_t)(fraction + (exponent_steps << 10));
}

/* Convert NVFP4's unsigned E4M3 scale to fp16. Its NaN becomes 0. */
INLINE uint16_t e4m3_to_f16(uint8_t e4m3)
{
    /* The exponent biases differ by 8. Setting the sign bit cancels the negation. */
    return e4m3 == 127 ? 0 : negate_and_scale_f16((uint16_t)((e4m3 & 127) << 7 | 0x8000), /*power=*/8);
}

/* Read a block's 6-bit scale and min from the 12 bytes of Q4_K or Q5_K, like ggml's get_scale_min_k4. */
INLINE void unpack_k_scale_and_min(const uint8_t *packed, int block, unpacked_block *out)
{
    /* This decodes four blocks at once, and the packer's unrolled loop shares that work among them. */
    uint64_t scales = read_uint(packed, /*bytes=*/4);
    uint64_t mins = read_uint(packed + 4, /*bytes=*/4);
    if (block >= 4) {
        const uint64_t low_nibbles = read_uint(packed + 8, /*bytes=*/4);
        scales = (low_nibbles & 0x0f0f0f0f) | (scales >> 2 & 0x30303030);
        mins = (low_nibbles >> 4 & 0x0f0f0f0f) | (mins >> 2 & 0x30303030);
    }
    const int shift = block % 4 * 8;
    const uint16_t scale_and_min = (uint16_t)((scales >> shift & 63) | (mins >> shift & 63) << 8);
    memcpy(out->sub_scales, &scale_and_min, 2);
}

/* Unpack the types without super-blocks: Q8_0, Q4_0, Q4_1, Q5_0, Q5_1, IQ4_NL, MXFP4 and NVFP4. */
INLINE void unpack_simple(const int GGUF_TYPE, const uint8_t *src, const int bytes_per_256, int block,
                          unpacked_block *out)
{
    /* NVFP4 stores 64 weights as | 4 scales | 32 bytes of nibbles |. */
    if (GGUF_TYPE == GGUF_NVFP4) {
        src += block / 2 * (bytes_per_256 / 4);
        out->scale = e4m3_to_f16(src[block % 2 * 2]);
        out->min = e4m3_to_f16(src[block % 2 * 2 + 1]);
        EACH_WORD(i)
            out->quants[i] = extract_bit_fields(src + 4 + block % 2 * 16 + i / 2 * 8, i % 2 * 4, /*bit_count=*/4);
        return;
    }
    src += block * (bytes_per_256 / 8);
    const uint8_t *nibbles = src + bytes_per_256 / 8 - 16;
    out->scale = read_u16(src);
    /* This byte is MXFP4's exponent. */
    out->sub_scales[0] = src[0];
    /* Q5_0 becomes Q5_1 with a min of -16 * d. */
    out->min = GGUF_TYPE == GGUF_Q5_0 ? negate_and_scale_f16(out->scale, /*power=*/4) : read_u16(src + 2);
    if (GGUF_TYPE == GGUF_Q8_0)
        memcpy(out->quants, src + 2, BLOCK);
    else
        unpack_nibbles(nibbles, out);
    if (GGUF_TYPE == GGUF_Q5_0 || GGUF_TYPE == GGUF_Q5_1)
        add_fifth_bits(nibbles - 4, out);
}

/* Unpack the K-quants, whose fields have these sizes in bytes:
 *
 *   Q2_K  | scales:16 | qs:64 | d:2 | dmin:2 |
 *   Q3_K  | hmask:32 | qs:64 | scales:12 | d:2 |
 *   Q4_K  | d:2 | dmin:2 | scales:12 | qs:128 |
 *   Q5_K  | d:2 | dmin:2 | scales:12 | qh:32 | qs:128 |
 *   Q6_K  | ql:128 | qh:64 | scales:16 | d:2 |
 */
INLINE void unpack_k_quant(const int GGUF_TYPE, const uint8_t *src, int block, unpacked_block *out)
{
    switch (GGUF_TYPE) {
    case GGUF_Q2_K:
        out->scale = read_u16(src + 80);
        out->min = read_u16(src + 82);
        memcpy(out->sub_scales, src + 2 * block, 2);
        unpack_two_bits(src + 16, block, out);
        return;
    case GGUF_Q3_K:
        out->scale = read_u16(src + 108);
        for (int half = 0; half < 2; half++) {
            const int sub_block = 2 * block + half;
            const int scale_low = src[96 + sub_block % 8] >> (sub_block / 8 * 4) & 15;
            const int scale_high = src[104 + sub_block % 4] >> (sub_block / 4 * 2) & 3;
            out->sub_scales[half] = (uint8_t)((scale_low | scale_high << 4) - 32);
        }
        unpack_two_bits(src + 32, block, out);
        EACH_WORD(i)
            out->quants[i] |= extract_bit_fields(src + 8 * i, block, /*bit_count=*/1) << 2;
        return;
    case GGUF_Q6_K:
        out->scale = read_u16(src + 208);
        memcpy(out->sub_scales, src + 192 + 2 * block, 2);
        unpack_two_bits(src + 128, block, out);
        EACH_WORD(i) {
            const uint8_t *ql = src + block / 4 * 64 + block % 2 * 32 + 8 * i;
            const uint64_t low_nibbles = extract_bit_fields(ql, block % 4 / 2 * 4, /*bit_count=*/4);
            out->quants[i] = (out->quants[i] << 4) | low_nibbles;
        }
        return;
    default: /* Q4_K, Q5_K */
        out->scale = read_u16(src);
        out->min = read_u16(src + 2);
        unpack_k_scale_and_min(src + 4, block, out);
        EACH_WORD(i) {
            out->quants[i] = extract_bit_fields(src + (GGUF_TYPE == GGUF_Q4_K ? 16 : 48) + block / 2 * 32 + 8 * i,
                                                block % 2 * 4, /*bit_count=*/4);
            if (GGUF_TYPE == GGUF_Q5_K)
                out->quants[i] |= extract_bit_fields(src + 16 + 8 * i, block, /*bit_count=*/1) << 4;
        }
    }
}

/* Replace each of eight bytes by the base-3 digit number `digit` of byte / 256. */
INLINE uint64_t extract_base_3_digits(uint64_t bytes, int digit)
{
    static const uint8_t powers[] = {1, 3, 9, 27, 81};
    /* Even and odd bytes take turns, so that each has 16 bits. The first product drops the earlier digits, and the
     * second carries the wanted one into the upper byte. */
    const uint64_t even_bytes = 0x00ff00ff00ff00ffu;
    const uint64_t even = ((bytes & even_bytes) * powers[digit] & even_bytes) * 3;
    const uint64_t odd = ((bytes >> 8 & even_bytes) * powers[digit] & even_bytes) * 3;
    return (even >> 8 & even_bytes) | (odd & ~even_bytes);
}

/* Read eight quants, from number `first` on, from a run of bytes that gives the first digits of all its bytes, then
 * their second digits, and so on. */
INLINE uint64_t read_base_3_run(const uint8_t *run, const int run_bytes, int first)
{
    if (run_bytes >= 8)
        return extract_base_3_digits(read_uint(run + first % run_bytes, /*bytes=*/8), first / run_bytes);
    uint64_t quants = 0;
    for (int i = 0; i < 8; i += run_bytes)
        quants |= extract_base_3_digits(read_uint(run, run_bytes), (first + i) / run_bytes) << 8 * i;
    return quants;
}

/* Read one block of quants from three such runs. They have 32, 16 and 4 bytes in TQ1_0, and half of that in PTQ1_0. A
 * byte of the first two runs has five digits. */
INLINE void unpack_base_3(const uint8_t *src, const int first_run_bytes, int block, unpacked_block *out)
{
    const int second_run = first_run_bytes;
    const int third_run = second_run + first_run_bytes / 2;
    EACH_WORD(i) {
        const int input = block * BLOCK + 8 * i;
        if (input < 5 * second_run)
            out->quants[i] = read_base_3_run(src, first_run_bytes, input);
        else if (input < 5 * third_run)
            out->quants[i] = read_base_3_run(src + second_run, first_run_bytes / 2, input - 5 * second_run);
        else
            out->quants[i] = read_base_3_run(src + third_run, first_run_bytes / 8, input - 5 * third_run);
    }
}

/* Unpack TQ2_0, which is | qs:64 | d:2 |, or TQ1_0, which is | qs:48 | qh:4 | d:2 |. */
INLINE void unpack_tq(const int GGUF_TYPE, const uint8_t *src, int block, unpacked_block *out)
{
    out->scale = read_u16(src + (GGUF_TYPE == GGUF_TQ2_0 ? 64 : 52));
    /* These types have no block scale, but share their layout with IQ1_S, which has one. */
    out->sub_scales[0] = 1;
    if (GGUF_TYPE == GGUF_TQ2_0)
        unpack_two_bits(src, block, out);
    else
        unpack_base_3(src, /*first_run_bytes=*/32, block, out);
}

/* Unpack PTQ1_0, which stores 128 weights as | qs:24 | qh:2 | d:2 |. */
INLINE void unpack_ptq1_0(const uint8_t *src, int block, unpacked_block *out)
{
    src += block / 4 * 28;
    out->scale = read_u16(src + 26);
    unpack_base_3(src, /*first_run_bytes=*/16, block % 4, out);
}

/* Unpack Q2_0, which stores 64 weights as | d:2 | qs:16 |, or PQ2_0, which stores 128 as | d:2 | qs:32 |. Unlike in
 * TQ2_0, a byte holds four consecutive weights. */
INLINE void unpack_q2_0(const int GGUF_TYPE, const uint8_t *src, int block, unpacked_block *out)
{
    const int blocks_per_scale = GGUF_TYPE == GGUF_PQ2_0 ? 4 : 2;
    src += block / blocks_per_scale * (2 + 8 * blocks_per_scale);
    out->scale = read_u16(src);
    const uint8_t *qs = src + 2 + block % blocks_per_scale * 8;
    EACH_WORD(i) {
        /* Spread 16 bits over a word in three steps: its bytes, then their nibbles, and then their quants. */
        const uint64_t bytes = qs[2 * i] | (uint64_t)qs[2 * i + 1] << 32;
        const uint64_t nibbles = bytes | bytes << 12;
        out->quants[i] = (nibbles | nibbles << 6) & 3 * ONE_PER_BYTE;
    }
}

/* Expand seven stored sign bits to eight bytes. The eighth sign makes the number of minus signs even. */
INLINE uint64_t even_signs(uint64_t sign_bits)
{
    return bits_to_bytes((sign_bits & 127) | (uint64_t)__builtin_parity(sign_bits & 127) << 7);
}

/* Read one point of an IQ1, IQ2 or IQ3 grid, which gives the magnitudes of 8 weights, or of 4 in IQ3. Python has
 * replaced each magnitude in `grid` by its quant, so the caller only adds the sign as each quant's top bit. */
INLINE uint64_t grid_point(const uint8_t *grid, uint64_t point_id, const size_t point_size)
{
    return read_uint(grid + point_id * point_size, point_size);
}

/* The IQ types store a sub-block scale of 2n + 1 as n. */
INLINE uint8_t odd_scale(uint64_t n) { return (uint8_t)(2 * n + 1); }

/* Unpack IQ3_S, | d:2 | qs:64 | qh:8 | signs:32 | scales:4 |, or IQ3_XXS, | d:2 | qs:64 | signs and scales:32 |. */
INLINE void unpack_iq3(const int GGUF_TYPE, const uint8_t *src, const uint8_t *grid, int block, unpacked_block *out)
{
    const uint8_t *points = src + 2 + 8 * block;
    const uint64_t signs = read_uint(src + (GGUF_TYPE == GGUF_IQ3_S ? 74 : 66) + 4 * block, /*bytes=*/4);
    const unsigned ninth_bits = GGUF_TYPE == GGUF_IQ3_S ? src[66 + block] : 0;
    out->scale = read_u16(src);
    out->sub_scales[0] = odd_scale(GGUF_TYPE == GGUF_IQ3_S ? (uint64_t)read_nibble(src + 106, block) : signs >> 28);
    EACH_WORD(i) {
        const uint64_t sign_bytes =
            GGUF_TYPE == GGUF_IQ3_S ? bits_to_bytes(signs >> 8 * i) : even_signs(signs >> 7 * i);
        out->quants[i] = sign_bytes << 3;
        /* Two points fill the low and the high half of a word. */
        for (int k = 2 * i; k < 2 * i + 2; k++) {
            const unsigned ninth_bit = (ninth_bits >> k) & 1;
            const uint64_t magnitudes = grid_point(grid, points[k] | (ninth_bit << 8), /*point_size=*/4);
            out->quants[i] |= magnitudes << (k % 2 * 32);
        }
    }
}

/* Unpack one of these types:
 *
 *   IQ2_XXS  | d:2 | point ids, signs and scales:64 |
 *   IQ2_XS   | d:2 | point ids and signs:64 | scales:8 |
 *   IQ2_S    | d:2 | qs:32 | signs:32 | qh:8 | scales:8 |
 */
INLINE void unpack_iq2(const int GGUF_TYPE, const uint8_t *src, const uint8_t *grid, int block, unpacked_block *out)
{
    const uint64_t word = read_uint(src + 2 + 8 * block, /*bytes=*/8);
    out->scale = read_u16(src);
    for (int half = 0; half < 2; half++) {
        if (GGUF_TYPE == GGUF_IQ2_XXS)
            out->sub_scales[half] = odd_scale(word >> 60);
        else
            out->sub_scales[half] = odd_scale(read_nibble(src + (GGUF_TYPE == GGUF_IQ2_S ? 74 : 66), 2 * block + half));
    }
    EACH_WORD(i) {
        uint64_t point_id, sign_bytes;
        if (GGUF_TYPE == GGUF_IQ2_XXS) {
            /* `word` has four 8-bit ids, four times 7 signs, and the scale. */
            point_id = (word >> 8 * i) & 255;
            sign_bytes = even_signs(word >> (32 + 7 * i));
        } else if (GGUF_TYPE == GGUF_IQ2_XS) {
            /* Each 16 bits of `word` have a 9-bit id and 7 signs. */
            point_id = (word >> 16 * i) & 511;
            sign_bytes = even_signs(word >> (16 * i + 9));
        } else {
            const int id_high = (src[66 + block] >> 2 * i) & 3;
            point_id = src[2 + 4 * block + i] | (id_high << 8);
            sign_bytes = bits_to_bytes(src[34 + 4 * block + i]);
        }
        out->quants[i] = grid_point(grid, point_id, /*point_size=*/8) | (sign_bytes << 2);
    }
}

/* Unpack IQ1_S, | d:2 | qs:32 | qh:16 |, or IQ1_M, | qs:32 | qh:16 | scales and the nibbles of d:8 |.
 *
 * A weight is -1, 0 or 1, plus a delta of 1/8 or -1/8. IQ1_M keeps the delta's sign as a third bit of the quant. IQ1_S
 * has one sign per block, so it negates the scale and the weights instead, and needs only two bits. */
INLINE void unpack_iq1(const int GGUF_TYPE, const uint8_t *src, const uint8_t *grid, int block, unpacked_block *out)
{
    if (GGUF_TYPE == GGUF_IQ1_S) {
        /* qh has three high bits for each of four point ids, a 3-bit scale, and the sign of the delta. */
        const uint16_t qh = read_u16(src + 34 + 2 * block);
        const uint16_t delta_is_negative = qh >> 15;
        out->scale = read_u16(src);
        out->sub_scales[0] = (uint8_t)(odd_scale(qh >> 12 & 7) * (delta_is_negative ? -1 : 1));
        EACH_WORD(i) {
            const int id_high = (qh >> 3 * i) & 7;
            const uint64_t quants = grid_point(grid, src[2 + 4 * block + i] | (id_high << 8), /*point_size=*/8);
            /* The quants 0, 1 and 2 stand for -1, 0 and 1, so 2 - quant negates a weight. */
            out->quants[i] = delta_is_negative ? 2 * ONE_PER_BYTE - quants : quants;
        }
        return;
    }
    /* Each of IQ1_M's last four uint16 has four 3-bit scales, and one nibble of d at its top. */
    out->scale = 0;
    for (int half = 0; half < 2; half++)
        out->sub_scales[half] = odd_scale(read_u16(src + 48 + block / 2 * 2) >> (block % 2 * 6 + 3 * half) & 7);
    EACH_WORD(i) {
        const int d_nibble = src[49 + 2 * i] >> 4;
        out->scale |= (uint16_t)(d_nibble << 4 * i);
        /* A nibble of qh has the three high bits of a point id, and the sign of the delta. */
        const unsigned qh = (unsigned)read_nibble(src + 32, 4 * block + i);
        const unsigned point_id = src[4 * block + i] | ((qh & 7) << 8);
        const uint64_t sign_bytes = (qh >> 3) * ONE_PER_BYTE;
        out->quants[i] = grid_point(grid, point_id, /*point_size=*/8) | (sign_bytes << 2);
    }
}

/* Unpack one block of any quantised type. */
INLINE void unpack_block(const int GGUF_TYPE, const uint8_t *src, const int bytes_per_256, const uint8_t *grid,
                         int block, unpacked_block *out)
{
    if (GGUF_TYPE >= GGUF_Q2_K && GGUF_TYPE <= GGUF_Q6_K) {
        unpack_k_quant(GGUF_TYPE, src, block, out);
    } else if (GGUF_TYPE == GGUF_IQ4_XS) {
        /* IQ4_XS is | d:2 | scales_h:2 | scales_l:4 | qs:128 |. */
        out->scale = read_u16(src);
        const int scale_low = read_nibble(src + 4, block);
        const int scale_high = (read_u16(src + 2) >> 2 * block) & 3;
        out->sub_scales[0] = (uint8_t)((scale_low | scale_high << 4) - 32);
        unpack_nibbles(src + 8 + 16 * block, out);
    } else if (GGUF_TYPE == GGUF_IQ3_S || GGUF_TYPE == GGUF_IQ3_XXS) {
        unpack_iq3(GGUF_TYPE, src, grid, block, out);
    } else if (GGUF_TYPE == GGUF_IQ2_S || GGUF_TYPE == GGUF_IQ2_XS || GGUF_TYPE == GGUF_IQ2_XXS) {
        unpack_iq2(GGUF_TYPE, src, grid, block, out);
    } else if (GGUF_TYPE == GGUF_IQ1_M || GGUF_TYPE == GGUF_IQ1_S) {
        unpack_iq1(GGUF_TYPE, src, grid, block, out);
    } else if (GGUF_TYPE == GGUF_TQ2_0 || GGUF_TYPE == GGUF_TQ1_0) {
        unpack_tq(GGUF_TYPE, src, block, out);
    } else if (GGUF_TYPE == GGUF_PTQ1_0) {
        unpack_ptq1_0(src, block, out);
    } else if (GGUF_TYPE == GGUF_Q2_0 || GGUF_TYPE == GGUF_Q2_0_MERGED || GGUF_TYPE == GGUF_PQ2_0) {
        unpack_q2_0(GGUF_TYPE, src, block, out);
    } else {
        unpack_simple(GGUF_TYPE, src, bytes_per_256, block, out);
    }
}

#endif
