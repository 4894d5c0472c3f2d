/* The integer matmul of attend_int16.h. It multiplies a tile of quantised queries or softmax weights with a panel of
 * int16 keys or values. The sums are exact, so NEON may compute them differently from the other backends. Both define:
 *
 *   store_int16_block  Quantise BLOCK inputs of one row into a tile's block, in the order that the kernel reads.
 *   gemm_kv_int16      Compute sums = initial + tile @ panel^T, for ROWS rows.
 *
 * A *tile* is up to TILE_ROWS queries that are multiplied at once. A *panel* is PANEL_COLUMNS positions of the keys or
 * dimensions of the values, with one per SIMD lane.
 */
#ifndef DSPARK_STEP_ATTENTION_GEMM_KV_INT16_H
#define DSPARK_STEP_ATTENTION_GEMM_KV_INT16_H

#include "../common.h"
#include "../simd/prefetch.h"
#include "../simd/simd.h"
#include "../simd/vector_math.h"
#include "kv_int16.h"
#include "query_tiles.h"

/* The size of one pair of inputs for all columns of a panel. One lane of a vector holds such a pair. */
#define PAIR_BYTES (2 * 2 * PANEL_COLUMNS)
/* A tile's quants are stored in blocks of BLOCK inputs and TILE_ROWS rows, so that one pointer addresses all rows. */
#define TILE_BLOCK_QUANTS (TILE_ROWS * BLOCK)

typedef vec_i32 integer_sums[TILE_ROWS][2];

#ifndef NEON_VECTORS

/* A block is [TILE_ROWS, BLOCK]. */
INLINE void store_int16_block(int16_t *block, int r, const float *x, float inverse_scale)
{
    UNROLLED for (int i = 0; i < BLOCK; i += LANES)
        store_i16(block + r * BLOCK + i, round_to_i32(load(x + i) * inverse_scale));
}

INLINE void gemm_kv_int16(const int ROWS, const char *panel, const int16_t *quants, int64_t block_count,
                          prefetch_stream stream, const integer_sums initial, integer_sums sums)
{
    integer_sums acc;
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            acc[r][v] = initial[r][v];
    for (; block_count > 0; block_count--, quants += TILE_BLOCK_QUANTS - BLOCK) {
        UNROLLED_BY(4)
        for (int pair = 0; pair < BLOCK / 2; pair++, panel += PAIR_BYTES, quants += 2) {
            vec_i32 kv_quants[2];
            prefetch(stream.next, PAIR_BYTES);
            stream.next += stream.step_bytes;
            EACH_VECTOR(v)
                kv_quants[v] = (vec_i32)load(panel + v * PAIR_BYTES / 2);
            EACH_ROW(r, ROWS)
                dot_both_vectors(/*INT8=*/0, acc[r], kv_quants, broadcast_word(quants + r * BLOCK));
        }
    }
    EACH_ROW(r, ROWS)
        EACH_VECTOR(v)
            sums[r][v] = acc[r][v];
}

#else

/* NEON multiplies only four int16 in one instruction, but 16 bytes with SDOT and 32 with SMMLA, and most cores have
 * twice as many units for bytes. So both operands are split into signed bytes, as quant = 256 * high + low, and
 *
 *   a * b = 65536 * a.high * b.high + 256 * (a.high * b.low + a.low * b.high) + a.low * b.low
 *
 * The three terms have their own accumulators. Two signed bytes reach from -32,896 to only 32,639. That is enough for
 * keys and values, but a softmax weight may be 32,767, so a tile stores its quants (quantised integers) negated.
 *
 * A tile's block is [BLOCK / 8, TILE_ROWS / 2, low or high, 2 rows, 8 inputs] bytes. Each four inputs are in the order
 * 0, 2, 1, 3, in which `split_into_bytes` leaves those of the panel. */
_Static_assert(MAX_QUANT_NORM + 8 <= 127 * 256 + 127, "a key or a negated query must fit two signed bytes");

enum { LOW_BYTES, HIGH_BYTES };
enum { ROW_PAIR_BYTES = 2 * 2 * 8, OCTET_BYTES = TILE_ROWS / 2 * ROW_PAIR_BYTES };

INLINE void store_int16_block(int16_t *block, int r, const float *x, float inverse_scale)
{
    const uint8x16_t lows_then_highs = {0, 8, 4, 12, 16, 24, 20, 28, 1, 9, 5, 13, 17, 25, 21, 29};
    uint8_t *dst = (uint8_t *)block + r / 2 * ROW_PAIR_BYTES + r % 2 * 8;
    UNROLLED for (int i = 0; i < BLOCK; i += 8, dst += OCTET_BYTES) {
        /* Adding 128 gives the right high byte. The low byte then has its top bit flipped. */
        uint8x16x2_t shifted;
        EACH_VECTOR(v)
            shifted.val[v] = (uint8x16_t)(128 - round_to_i32(load(x + i + v * LANES) * inverse_scale));
        const uint8x16_t bytes = vqtbl2q_u8(shifted, lows_then_highs);
        vst1_u8(dst, vget_low_u8(bytes) ^ 128);
        vst1_u8(dst + ROW_PAIR_BYTES / 2, vget_high_u8(bytes));
    }
}

/* Load two pairs of inputs for four columns, and split them so that each lane has four low or four high bytes. */
INLINE void split_into_bytes(const char *pairs, vec_i32 *low, vec_i32 *high)
{
    const uint8x16_t first = (uint8x16_t)load(pairs);
    const uint8x16_t second = (uint8x16_t)load(pairs + PAIR_BYTES);
    const uint8x16_t low_bytes = vtrn1q_u8(first, second);
    *low = (vec_i32)low_bytes;
    /* A low byte from 128 on counts as negative, so 1 is added to its high byte. */
    *high = (vec_i32)vsraq_n_u8(vtrn2q_u8(first, second), low_bytes, 7);
}

/* SMMLA takes two rows at once. For a single row it would save nothing, and it needs the panel's bytes reordered. */
#ifdef HAS_I8MM
#define USES_SMMLA(ROWS) ((ROWS) > 1)
#else
#define USES_SMMLA(ROWS) 0
#endif

/* Return `acc` plus the dot products of eight inputs. `x` holds those inputs for two rows. With SDOT, `index` selects
 * the row, and `kv` has inputs 0 to 3 and 4 to 7. With SMMLA, `index` selects a vector of `kv`, which is two
 * columns. */
INLINE vec_i32 dot_eight_bytes(const int ROWS, vec_i32 acc, const vec_i32 kv[2], vec_i32 x, int index)
{
#ifdef HAS_I8MM
    if (USES_SMMLA(ROWS))
        return vmmlaq_s32(acc, (int8x16_t)x, (int8x16_t)kv[index]);
#endif
    (void)ROWS;
    return dot_i8_by_lane(dot_i8_by_lane(acc, kv[0], x, 2 * index), kv[1], x, 2 * index + 1);
}

/* Return the number of rows that are computed. The sums of a row beyond ROWS are ignored. */
INLINE int computed_rows(const int ROWS) { return USES_SMMLA(ROWS) ? ROWS + ROWS % 2 : ROWS; }

/* Add the products of eight inputs to terms[row][n], which is the factor of 256^n. */
INLINE void accumulate_octet(const int ROWS, const char *pairs, const char *octet, vec_i32 terms[TILE_ROWS][3])
{
    vec_i32 kv[2][2];
    UNROLLED for (int half = 0; half < 2; half++)
        split_into_bytes(pairs + 2 * half * PAIR_BYTES, &kv[LOW_BYTES][half], &kv[HIGH_BYTES][half]);
    UNROLLED for (int part = LOW_BYTES; part <= HIGH_BYTES; part++) {
        if (USES_SMMLA(ROWS)) {
            const vec_i32 first_columns = vzip1q_s32(kv[part][0], kv[part][1]);
            kv[part][1] = vzip2q_s32(kv[part][0], kv[part][1]);
            kv[part][0] = first_columns;
        }
    }
    UNROLLED for (int first = 0; first < ROWS; first += 2) {
        UNROLLED for (int x_part = LOW_BYTES; x_part <= HIGH_BYTES; x_part++) {
            const vec_i32 x = (vec_i32)load(octet + (first + x_part) * ROW_PAIR_BYTES / 2);
            UNROLLED for (int r = first; r < first + 2; r++) {
                UNROLLED for (int part = LOW_BYTES; part <= HIGH_BYTES; part++) {
                    if (r < computed_rows(ROWS)) {
                        vec_i32 term = dot_eight_bytes(ROWS, terms[r][x_part + part], kv[part], x, r % 2);
                        PIN_REGISTER(term);
                        terms[r][x_part + part] = term;
                    }
                }
            }
            /* No register is free for the next rows' inputs before this point. */
            COMPILER_BARRIER();
        }
    }
}

/* The accumulators of a full tile take 24 registers for each of the panel's two vectors, so it loops over those. */
INLINE void gemm_kv_int16(const int ROWS, const char *panel, const int16_t *quants, int64_t block_count,
                          prefetch_stream stream, const integer_sums initial, integer_sums sums)
{
    NOT_UNROLLED for (int v = 0; v < 2; v++) {
        const char *pairs = panel + v * PAIR_BYTES / 2;
        const char *const end = (const char *)(quants + block_count * TILE_BLOCK_QUANTS);
        vec_i32 terms[TILE_ROWS][3];
        EACH_ROW(r, computed_rows(ROWS))
            terms[r][0] = terms[r][1] = terms[r][2] = (vec_i32){0};
        NOT_UNROLLED for (const char *octet = (const char *)quants; octet < end; octet += OCTET_BYTES) {
            /* Each turn does half of the prefetches for these four pairs. */
            prefetch(stream.next, 2 * PAIR_BYTES);
            stream.next += 2 * stream.step_bytes;
            accumulate_octet(ROWS, pairs, octet, terms);
            pairs += 4 * PAIR_BYTES;
        }
        /* The terms may wrap around, but their total fits. */
        vec_i32 negated[TILE_ROWS];
        EACH_ROW(r, computed_rows(ROWS)) {
            const vec_u32 upper_terms = ((vec_u32)terms[r][2] << 8) + (vec_u32)terms[r][1];
            negated[r] = (vec_i32)((upper_terms << 8) + (vec_u32)terms[r][0]);
            if (USES_SMMLA(ROWS) && r % 2)
                unzip_mmla_sums(&negated[r - 1], &negated[r]);
        }
        EACH_ROW(r, ROWS)
            sums[r][v] = (vec_i32)((vec_u32)initial[r][v] - (vec_u32)negated[r]);
    }
}

#endif

#endif
