/* GGUF's formats, read block by block into the codes and scales of one of the panels' formats. Nothing is rounded.
 *
 * Eight codes at a time are the bytes of one 64-bit word, the first input lowest.
 */
#include <string.h>

#include "panels.h"

/* X(GGUF's name, its number, the format of the panels, bytes that the file has for 256 inputs) */
// clang-format off
#define STORED_FORMATS(X)                                                                                              \
    X(Q8_0, 8, Q8, 272)          X(Q4_0, 2, Q40, 144)       X(Q4_1, 3, Q4, 160)        X(Q5_0, 6, Q5, 176)             \
    X(Q5_1, 7, Q5, 192)          X(Q2_K, 10, Q2K, 84)       X(Q3_K, 11, Q3K, 110)      X(Q4_K, 12, Q4K, 144)           \
    X(Q5_K, 13, Q5K, 176)        X(Q6_K, 14, Q6K, 210)      X(MXFP4, 39, MXFP4, 136)   X(NVFP4, 40, NVFP4, 144)        \
    X(IQ4_NL, 20, IQ4NL, 144)    X(IQ4_XS, 23, IQ4XS, 136)  X(IQ3_S, 21, IQ3S, 110)    X(IQ3_XXS, 18, IQ3XXS, 98)      \
    X(IQ2_S, 22, IQ2, 82)        X(IQ2_XS, 17, IQ2, 74)     X(IQ2_XXS, 16, IQ2, 66)    X(IQ1_M, 29, IQ1M, 56)          \
    X(IQ1_S, 19, IQ1S, 50)       X(TQ2_0, 35, TQ, 66)       X(TQ1_0, 34, TQ, 54)
// clang-format on

#define NUMBER(name, number, format, bytes) STORED_##name = number,
enum stored { STORED_F32 = 0, STORED_F16 = 1, STORED_BF16 = 30, STORED_FORMATS(NUMBER) };

/* One block of one row, whatever stored it. */
typedef struct {
    uint16_t scale, minimum; /* halves: of the block, or of the 256 inputs around it. NVFP4 has two scales here */
    uint8_t small[2];        /* the block's scale and minimum in a byte each, or what its halves have of those */
    uint64_t codes[4];
} unpacked;

#define EACH_WORD _Pragma("GCC unroll 4") for (int i = 0; i < 4; i++)
#define IN_BYTES 0x0101010101010101u

/* The number in so many bytes. */
INLINE uint64_t number_at(const uint8_t *from, const size_t bytes)
{
    uint64_t number = 0;
    memcpy(&number, from, bytes);
    return number;
}

INLINE uint16_t half_at(const uint8_t *from) { return (uint16_t)number_at(from, 2); }

/* Of each of eight bytes, `count` bits from bit `first` on. */
INLINE uint64_t bits_at(const uint8_t *from, int first, const int count)
{
    return number_at(from, 8) >> first & ((1u << count) - 1) * IN_BYTES;
}

/* Bit i of the lowest byte becomes byte i. */
INLINE uint64_t spread(uint64_t bits)
{
    return (((bits & 255) * IN_BYTES & 0x8040201008040201u) + 127 * IN_BYTES) >> 7 & IN_BYTES;
}

INLINE int nibble(const uint8_t *from, int i) { return from[i / 2] >> i % 2 * 4 & 15; }

INLINE void nibbles(const uint8_t *from, unpacked *u)
{
    EACH_WORD
        u->codes[i] = bits_at(from + i % 2 * 8, i / 2 * 4, 4);
}

INLINE void fifth_bits(const uint8_t *from, unpacked *u)
{
    EACH_WORD
        u->codes[i] |= spread(from[i]) << 4;
}

/* Those of block j, where four blocks share 32 bytes. */
INLINE void two_bits(const uint8_t *from, int j, unpacked *u)
{
    EACH_WORD
        u->codes[i] = bits_at(from + j / 4 * 32 + 8 * i, j % 4 * 2, 2);
}

/* -2^power times a half, which is exact: weights are never near its ends, where that would not fit. */
static uint16_t negative_times(uint16_t half, int power)
{
    const uint16_t exponent = half >> 10 & 31, sign = ~half & 0x8000;
    if (exponent)
        return sign | (uint16_t)((half & 0x7fff) + (power << 10));
    uint32_t fraction = (uint32_t)(half & 0x3ff) << power; /* subnormal: shift until it is none */
    uint16_t result = 0;
    while (fraction >= 0x800) {
        fraction >>= 1;
        result++;
    }
    return sign | (uint16_t)(fraction + (result << 10));
}

/* NVFP4's scale, 4 bits of exponent and 3 of fraction, as a half. Its code for no number counts as 0. */
INLINE uint16_t half_of_e4m3(uint8_t code)
{
    return code == 127 ? 0 : negative_times((uint16_t)((code & 127) << 7 | 0x8000), 8);
}

/* The six-bit scale and minimum of block j in the twelve bytes that eight of them share. */
INLINE void six_bits(const uint8_t *q, int j, unpacked *u)
{
    if (j < 4) {
        u->small[0] = q[j] & 63;
        u->small[1] = q[j + 4] & 63;
    } else {
        u->small[0] = (uint8_t)((q[j + 4] & 15) | q[j - 4] >> 6 << 4);
        u->small[1] = (uint8_t)(q[j + 4] >> 4 | q[j] >> 6 << 4);
    }
}

/* Block j of the eight from `at` on, here and below. */
INLINE void unpack_single(const int S, const uint8_t *at, const int bytes, int j, unpacked *u)
{
    if (S == STORED_NVFP4) { /* 64 inputs have their four scales in front */
        at += j / 2 * (bytes / 4);
        u->scale = half_of_e4m3(at[j % 2 * 2]);
        u->minimum = half_of_e4m3(at[j % 2 * 2 + 1]);
        EACH_WORD
            u->codes[i] = bits_at(at + 4 + j % 2 * 16 + i / 2 * 8, i % 2 * 4, 4);
        return;
    }
    at += j * (bytes / 8);
    const uint8_t *last = at + bytes / 8 - 16;
    u->scale = half_at(at);
    u->small[0] = at[0];
    u->minimum = S == STORED_Q5_0 ? negative_times(u->scale, 4) : half_at(at + 2);
    if (S == STORED_Q8_0)
        memcpy(u->codes, at + 2, BLOCK);
    else
        nibbles(last, u);
    if (S == STORED_Q5_0 || S == STORED_Q5_1)
        fifth_bits(last - 4, u);
}

INLINE void unpack_k(const int S, const uint8_t *at, int j, unpacked *u)
{
    switch (S) {
    case STORED_Q2_K:
        u->scale = half_at(at + 80);
        u->minimum = half_at(at + 82);
        memcpy(u->small, at + 2 * j, 2);
        two_bits(at + 16, j, u);
        return;
    case STORED_Q3_K:
        u->scale = half_at(at + 108);
        for (int h = 0, k = 2 * j; h < 2; h++, k++)
            u->small[h] =
                (uint8_t)(((at[96 + k % 8] >> k / 8 * 4 & 15) | (at[104 + k % 4] >> k / 4 * 2 & 3) << 4) - 32);
        two_bits(at + 32, j, u);
        EACH_WORD
            u->codes[i] |= bits_at(at + 8 * i, j, 1) << 2;
        return;
    case STORED_Q6_K:
        u->scale = half_at(at + 208);
        memcpy(u->small, at + 192 + 2 * j, 2);
        two_bits(at + 128, j, u);
        EACH_WORD
            u->codes[i] = u->codes[i] << 4 | bits_at(at + j / 4 * 64 + j % 2 * 32 + 8 * i, j % 4 / 2 * 4, 4);
        return;
    default: /* Q4_K, Q5_K */
        u->scale = half_at(at);
        u->minimum = half_at(at + 2);
        six_bits(at + 4, j, u);
        EACH_WORD {
            u->codes[i] = bits_at(at + (S == STORED_Q4_K ? 16 : 48) + j / 2 * 32 + 8 * i, j % 2 * 4, 4);
            if (S == STORED_Q5_K)
                u->codes[i] |= bits_at(at + 16 + 8 * i, j, 1) << 4;
        }
    }
}

INLINE void unpack_ternary(const int S, const uint8_t *at, int j, unpacked *u)
{
    u->scale = half_at(at + (S == STORED_TQ2_0 ? 64 : 52));
    u->small[0] = 1;
    if (S == STORED_TQ2_0) {
        two_bits(at, j, u);
        return;
    }
    /* A byte is a fraction of 256 whose digits in base 3 are codes. Runs of 32, 16 and 4 bytes give a digit each. */
    static const uint8_t powers[] = {1, 3, 9, 27, 81};
    uint8_t codes[BLOCK];
    for (int i = 0, input = j * BLOCK; i < BLOCK; i++, input++) {
        const int byte = input < 160 ? i : input < 240 ? 32 + i % 16 : 48 + i % 4;
        const int digit = input < 160 ? j : input < 240 ? (input - 160) / 16 : (input - 240) / 4;
        codes[i] = (uint8_t)((uint8_t)(at[byte] * powers[digit]) * 3 >> 8);
    }
    memcpy(u->codes, codes, BLOCK);
}

/* Eight signs of which the file has seven: the number of minus signs is even. */
INLINE uint64_t even_signs(uint64_t seven)
{
    return spread((seven & 127) | (uint64_t)__builtin_parity(seven & 127) << 7);
}

/* The formats below name points of a grid, each with the magnitudes of 8 inputs, or of 4 in IQ3. `grid` has those as
 * places in the format's table of values, and a sign becomes the highest bit of a place. */
INLINE uint64_t point(const uint8_t *grid, uint64_t number, const size_t inputs)
{
    return number_at(grid + number * inputs, inputs);
}

INLINE uint8_t odd(uint64_t n) { return (uint8_t)(2 * n + 1); }

INLINE void unpack_iq3(const int S, const uint8_t *at, const uint8_t *grid, int j, unpacked *u)
{
    const uint8_t *points = at + 2 + 8 * j;
    const uint64_t signs = number_at(at + (S == STORED_IQ3_S ? 74 : 66) + 4 * j, 4);
    const unsigned ninth_bits = S == STORED_IQ3_S ? at[66 + j] : 0;
    u->scale = half_at(at);
    u->small[0] = odd(S == STORED_IQ3_S ? (uint64_t)nibble(at + 106, j) : signs >> 28);
    EACH_WORD {
        u->codes[i] = (S == STORED_IQ3_S ? spread(signs >> 8 * i) : even_signs(signs >> 7 * i)) << 3;
        for (int k = 2 * i; k < 2 * i + 2; k++)
            u->codes[i] |= point(grid, points[k] | (ninth_bits >> k & 1) << 8, 4) << k % 2 * 32;
    }
}

INLINE void unpack_iq2(const int S, const uint8_t *at, const uint8_t *grid, int j, unpacked *u)
{
    const uint64_t word = number_at(at + 2 + 8 * j, 8);
    u->scale = half_at(at);
    for (int h = 0; h < 2; h++)
        u->small[h] =
            odd(S == STORED_IQ2_XXS ? word >> 60 : (uint64_t)nibble(at + (S == STORED_IQ2_S ? 74 : 66), 2 * j + h));
    EACH_WORD
        if (S == STORED_IQ2_XXS)
            u->codes[i] = point(grid, word >> 8 * i & 255, 8) | even_signs(word >> (32 + 7 * i)) << 2;
        else if (S == STORED_IQ2_XS)
            u->codes[i] = point(grid, word >> 16 * i & 511, 8) | even_signs(word >> (16 * i + 9)) << 2;
        else
            u->codes[i] =
                point(grid, at[2 + 4 * j + i] | (at[66 + j] >> 2 * i & 3) << 8, 8) | spread(at[34 + 4 * j + i]) << 2;
}

/* A weight is -1, 0 or 1, and an eighth more or less. IQ1_S says which for a whole block, so a block with an eighth
 * less is minus one with an eighth more, and needs no third bit. */
INLINE void unpack_iq1(const int S, const uint8_t *at, const uint8_t *grid, int j, unpacked *u)
{
    if (S == STORED_IQ1_S) {
        const uint16_t high = half_at(at + 34 + 2 * j), less = high >> 15;
        u->scale = half_at(at);
        u->small[0] = (uint8_t)(odd(high >> 12 & 7) * (1 - 2 * less));
        EACH_WORD {
            const uint64_t places = point(grid, at[2 + 4 * j + i] | (high >> 3 * i & 7) << 8, 8);
            u->codes[i] = less ? 2 * IN_BYTES - places : places;
        }
        return;
    }
    u->scale = 0;
    for (int h = 0; h < 2; h++)
        u->small[h] = odd(half_at(at + 48 + j / 2 * 2) >> (j % 2 * 6 + 3 * h) & 7);
    EACH_WORD {
        const unsigned high = (unsigned)nibble(at + 32, 4 * j + i);
        u->scale |= (uint16_t)(at[49 + 2 * i] >> 4 << 4 * i);
        u->codes[i] = point(grid, at[4 * j + i] | (high & 7) << 8, 8) | (high >> 3) * 4 * IN_BYTES;
    }
}

/* S: a constant of `enum stored`. bytes: of all eight blocks. */
INLINE void unpack(const int S, const uint8_t *at, const int bytes, const uint8_t *grid, int j, unpacked *u)
{
    if (S >= STORED_Q2_K && S <= STORED_Q6_K) {
        unpack_k(S, at, j, u);
    } else if (S == STORED_IQ4_XS) {
        u->scale = half_at(at);
        u->small[0] = (uint8_t)((nibble(at + 4, j) | (half_at(at + 2) >> 2 * j & 3) << 4) - 32);
        nibbles(at + 8 + 16 * j, u);
    } else if (S == STORED_IQ3_S || S == STORED_IQ3_XXS) {
        unpack_iq3(S, at, grid, j, u);
    } else if (S == STORED_IQ2_S || S == STORED_IQ2_XS || S == STORED_IQ2_XXS) {
        unpack_iq2(S, at, grid, j, u);
    } else if (S == STORED_IQ1_M || S == STORED_IQ1_S) {
        unpack_iq1(S, at, grid, j, u);
    } else if (S == STORED_TQ2_0 || S == STORED_TQ1_0) {
        unpack_ternary(S, at, j, u);
    } else {
        unpack_single(S, at, bytes, j, u);
    }
}
