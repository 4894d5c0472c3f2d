/* From a checkpoint's rows to panels. No value changes: codes and scales are the file's own, in another order.
 *
 * Rows are those of GGUF tensors (the format's own blocks one after the other) or of plain floats.
 */
#include "unpack.h"

/* The codes of the four inputs from 4 * q on. */
INLINE uint32_t four_codes(const unpacked *u, int q) { return (uint32_t)(u->codes[q / 2] >> q % 2 * 32); }

/* Four codes of B bits as two groups of a wide matrix. */
INLINE uint32_t in_pairs(uint32_t four, const int B)
{
    const uint32_t first = (four & 0xff) | (four & 0xff00) << 8, second = (four >> 16 & 0xff) | (four >> 8 & 0xff0000);
    return first | second << B;
}

/* B bits of each code, from bit `from` on, as the words of one column. Returns where the next plane begins. */
INLINE uint32_t *pack_plane(const int N, const int B, int from, const unpacked *u, uint32_t *words, int columns)
{
    _Pragma("GCC unroll 8") for (int w = 0; w < B; w++, words += columns)
    {
        uint32_t word = 0;
        _Pragma("GCC unroll 8") for (int i = 0; i < 8 / B; i++)
        {
            const uint32_t four = four_codes(u, w * 8 / B + i) >> from & ((1u << B) - 1) * 0x01010101;
            word |= N ? four << i * B : in_pairs(four, B) << 2 * i * B;
        }
        *words = word;
    }
    return words;
}

INLINE void pack_three_bits(const unpacked *u, uint32_t *words, int columns)
{
    const uint32_t seventh = four_codes(u, 6), eighth = four_codes(u, 7);
    const uint32_t rest[] = {seventh << 6, eighth << 6, (seventh << 4 & 0x40404040) | (eighth << 5 & 0x80808080)};
    _Pragma("GCC unroll 3") for (int w = 0; w < 3; w++) words[w * columns] =
        four_codes(u, 2 * w) | four_codes(u, 2 * w + 1) << 3 | (rest[w] & 0xc0c0c0c0);
}

INLINE void pack_six_bits(const unpacked *u, uint32_t *words, int columns)
{
    _Pragma("GCC unroll 2") for (int q = 0; q < 8; q += 4, words += 3 * columns)
    {
        const uint32_t a = four_codes(u, q), b = four_codes(u, q + 1), c = four_codes(u, q + 2);
        const uint32_t missing = four_codes(u, q + 3) ^ FOURTH_GROUP(a, b, c);
        words[0] = a | (missing << 2 & ~SIX_BITS);
        words[columns] = b | (missing << 4 & ~SIX_BITS);
        words[2 * columns] = c | (missing << 6 & ~SIX_BITS);
    }
}

INLINE void pack_codes(const int F, const int N, unpacked *u, uint32_t *words, int columns)
{
    if (has_table(F) && !N)
        EACH_WORD { /* of each four bytes, the middle two change places */
            const uint64_t differ = (u->codes[i] ^ u->codes[i] >> 8) & 0x0000ff000000ff00;
            u->codes[i] ^= differ | differ << 8;
        }
    if (low_bits(F) == 3)
        pack_three_bits(u, words, columns);
    else
        words = pack_plane(N || has_table(F), low_bits(F), 0, u, words, columns);
    if (high_bits(F))
        pack_plane(N, high_bits(F), 4, u, words, columns);
}

typedef struct {
    const matrix *m;
    const uint8_t *rows, *grid;
    size_t row_bytes;
    int stored, columns, weaves, raises;
} packing;

/* Numbers of so many bytes. A word is one float, or a group of two in bf16. */
INLINE void pack_floats(const size_t bytes, const packing *p, const uint8_t *row, char *to, int c)
{
    const size_t apart = bytes * (size_t)p->columns;
    for (const uint8_t *end = row + p->m->column_bytes; row < end; row += bytes, to += apart)
        memcpy(to + bytes * (size_t)c, row, bytes);
}

/* `pack_blocks` for a woven matrix, two blocks at a time. */
INLINE void pack_woven(const int S, const int bytes, const int F, const packing *p, const uint8_t *row, char *to, int c)
{
    const int columns = p->columns;
    for (uint64_t b = 0, end = (uint64_t)p->m->inputs / BLOCK; b < end; b += 2) {
        unpacked u[2] = {{0}}, woven;
        _Pragma("GCC unroll 2") for (int i = 0; i < 2; i++)
            unpack(S, row + b / 8 * (size_t)bytes, bytes, NULL, (int)(b % 8) + i, u + i);
        for (int i = 0; b % 8 == 0 && i < super_bytes(F) / 2; i++, to += 2 * columns)
            ((uint16_t *)to)[c] = i ? u->minimum : u->scale;
        _Pragma("GCC unroll 2") for (int i = 0; i < 2; i++, to += block_bytes(F) * columns)
        {
            uint32_t *words = (uint32_t *)(to + scale_bytes(F) * columns) + c;
            if (F == FORMAT_Q6K) {
                memcpy(to + 2 * c, u[i].small, 2);
                weave(woven.codes, u[i].codes, u[i].codes + 2);
                pack_six_bits(&woven, words, columns);
            } else {
                to[2 * c] = (char)u[0].small[i], to[2 * c + 1] = (char)u[1].small[i];
                weave(woven.codes, u[0].codes + 2 * i, u[1].codes + 2 * i);
                pack_codes(F, 1, &woven, words, columns);
            }
        }
    }
}

/* S and `bytes`: see `unpack`. F: the layout. */
INLINE void pack_blocks(const int S, const int bytes, const int F, const packing *p, const uint8_t *row, char *to,
                        int c)
{
    const int columns = p->columns, narrow = (int)p->m->narrow;
    const int halves = (super_bytes(F) ? super_bytes(F) : scale_bytes(F)) / 2;
    const int small = super_bytes(F) || !halves ? scale_bytes(F) : 0;
    const uint64_t signs = narrow && p->raises ? 0x8080808080808080 : 0;
    if (is_woven(F, narrow, p->weaves)) {
        pack_woven(S, bytes, F, p, row, to, c);
        return;
    }
    for (uint64_t b = 0, end = (uint64_t)p->m->inputs / BLOCK; b < end; b++, to += block_bytes(F) * columns) {
        unpacked u = {0};
        unpack(S, row + b / 8 * (size_t)bytes, bytes, p->grid, (int)(b % 8), &u);
        if (!super_bytes(F) || b % 8 == 0) {
            for (int i = 0; i < halves; i++)
                ((uint16_t *)to)[i * columns + c] = i ? u.minimum : u.scale;
            to += super_bytes(F) * columns;
        }
        for (int i = 0; i < small; i++)
            to[i * columns + c] = (char)u.small[i];
        if (F == FORMAT_Q8)
            EACH_WORD
                u.codes[i] ^= signs;
        uint32_t *words = (uint32_t *)(to + scale_bytes(F) * columns) + c;
        narrow ? pack_codes(F, 1, &u, words, columns) : pack_codes(F, 0, &u, words, columns);
    }
}

#define DEFINE_PACKER(name, number, format, bytes)                                                                     \
    static void pack_##name(const packing *p, const uint8_t *row, char *panel, int c)                                  \
    {                                                                                                                  \
        pack_blocks(number, bytes, layout_of(FORMAT_##format), p, row, panel, c);                                      \
    }
STORED_FORMATS(DEFINE_PACKER)
static void pack_halves(const packing *p, const uint8_t *row, char *panel, int c) { pack_floats(2, p, row, panel, c); }
static void pack_words(const packing *p, const uint8_t *row, char *panel, int c) { pack_floats(4, p, row, panel, c); }

/* By GGUF's numbers. */
#define LIST_PACKER(name, number, format, bytes) [number] = {pack_##name, FORMAT_##format},
static const struct {
    void (*pack_row)(const packing *, const uint8_t *row, char *panel, int column);
    int format;
} packers[] = {[STORED_F32] = {pack_words, FORMAT_F32},
               [STORED_F16] = {pack_halves, FORMAT_F16},
               [STORED_BF16] = {pack_words, FORMAT_BF16},
               STORED_FORMATS(LIST_PACKER)};

static void pack_work(void *context, int number, int members)
{
    const packing *p = context;
    const matrix *m = p->m;
    for (int64_t i = m->outputs * number / members; i < m->outputs * (number + 1) / members; i++) {
        const int c = (int)(i % p->columns);
        char *panel = (char *)m->panels + (i - c) * m->column_bytes;
        packers[p->stored].pack_row(p, p->rows + (size_t)i * p->row_bytes, panel, c);
    }
}

/* Bytes of the panels of a matrix in the format that GGUF calls `stored`; 0 where there is no code for it. */
EXPORT int64_t dspark_step_matrix_bytes(int stored, int64_t outputs, int64_t inputs)
{
    if ((size_t)stored >= sizeof packers / sizeof *packers || !packers[stored].pack_row)
        return 0;
    return up(outputs, BLOCK) * column_bytes(layout_of(packers[stored].format), inputs);
}

/* Rows, `row_bytes` apart, into m's panels, which are zero at the start and serve these instructions alone. The caller
 * gives panels, outputs, inputs and its wish for narrow; the rest of m is filled in. grid: see `point`; only IQ1, IQ2
 * and IQ3 have one. */
EXPORT void dspark_step_pack(int instructions, matrix *m, int stored, const uint8_t *rows, size_t row_bytes,
                             const uint8_t *grid, int threads)
{
    const step_code *code = step_codes[instructions];
    m->format = packers[stored].format;
    m->narrow = m->narrow && !is_float(m->format);
    m->column_bytes = column_bytes(layout_of(m->format), m->inputs);
    dspark_team_run(pack_work, &(packing){m, rows, grid, row_bytes, stored, code->columns, code->weaves, code->raises},
                    threads);
}
