/* The packed pass without Python, for processors that are only emulated: a small random network in every format, by
 * every usable set of instructions. Prints a line for each: instructions, format, narrow, the logits' relative distance
 * from the plain code's, whether rows kept their bits in passes of every size, and a digest of those bits. Products
 * from stored bf16, from FP8 in large and small tiles, and experts alone have the formats 100 to 103. The networks
 * in F32 and Q8_0 run again with Qwen4's arithmetic, as the formats 200 and 208.
 *
 * With any argument, it also checks attention beyond its first span, as the formats 300 to 303: with a KV cache in
 * fp32, fp16, 16-bit integers and bytes. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "common.h"
#include "step.h"

int dspark_step_instructions(void);
int64_t dspark_step_matrix_bytes(int, int64_t, int64_t);
void dspark_step_pack(int, matrix *, int, const uint8_t *, size_t, const uint8_t *, int);
size_t dspark_step_pass(int, const network *, const kv_cache *, const pass_args *, const tap_inputs *, int);
void dspark_step_row_major_matmul(int, const row_major_matmul_args *, const openmp_threads *);
size_t dspark_step_experts(int, const expert_shard *, const moe_args *, const openmp_threads *);

enum { WIDTH = 256, HEAD = 64, ROWS = 36, LENGTH = 64, VOCABULARY = 64, EXPERTS = 3 };

/* GGUF's number; bytes and weights of a block; where its scales lie, and the high byte that keeps them small. FP4 has
 * no halves: its scales are that byte or the next. */
typedef struct {
    int stored, bytes, weights, scales_at, scales, high;
    int is_qwen4;
} format;
static const format formats[] = {
    {0, 4, 1, 2, 1, 0x3c},        {1, 2, 1, 0, 1, 0x24},      {30, 2, 1, 0, 1, 0x3c},       {8, 34, 32, 0, 1, 0x0c},
    {2, 18, 32, 0, 1, 0x1c},      {3, 20, 32, 0, 2, 0x18},    {6, 22, 32, 0, 1, 0x18},      {7, 24, 32, 0, 2, 0x14},
    {12, 144, 256, 0, 2, 0x01},   {13, 176, 256, 0, 2, 0x02}, {14, 210, 256, 208, 1, 0x00}, {10, 84, 256, 80, 2, 0x14},
    {11, 110, 256, 108, 1, 0x10}, {20, 18, 32, 0, 1, 0x0c},   {23, 136, 256, 0, 1, 0x00},   {21, 110, 256, 0, 1, 0x0c},
    {18, 98, 256, 0, 1, 0x0c},    {22, 82, 256, 0, 1, 0x0c},  {19, 50, 256, 0, 1, 0x18},    {29, 56, 256, 54, 1, 0x10},
    {34, 54, 256, 52, 1, 0x24},   {39, 17, 32, 0, 0, 0x78},   {40, 36, 64, 0, 0, 0x05},     {0, 4, 1, 2, 1, 0x3c, 1},
    {8, 34, 32, 0, 1, 0x0c, 1},   {42, 18, 64, 0, 1, 0x24},   {142, 34, 128, 0, 1, 0x24},   {143, 28, 128, 26, 1, 0x24},
};
enum { STREAMS = 2, NGRAM_TAPS = 3, NGRAM_RING_ROWS = 6, QWEN4_FORMATS = 200 };

/* Numbers for whatever needs some in floats. */
static float waves[ROWS * WIDTH];

static matrix random_matrix(int instruction_set, const format *f, int int8_activations, int outputs)
{
    static uint8_t rows[EXPERTS * WIDTH * WIDTH * 4], grid[2048 * 8];
    const int row_bytes = WIDTH / f->weights * f->bytes;
    for (int i = 0; i < outputs * row_bytes; i++)
        rows[i] = (uint8_t)rand();
    for (size_t i = 0; i < sizeof grid; i++)
        grid[i] = (uint8_t)(i * i / 7 % 3);
    for (int block = 0; block < outputs * row_bytes; block += f->bytes) {
        for (int s = 0; !f->scales && s < f->bytes - f->weights / 2; s++)
            rows[block + s] = (uint8_t)(f->high + rand() % 2);
        for (int s = 0; s < f->scales; s++)
            rows[block + f->scales_at + 2 * s + 1] = (uint8_t)(f->high | (rand() & 0x80));
    }
    matrix m = {calloc(dspark_step_matrix_bytes(f->stored, outputs, WIDTH), 1), .int8_activations = int8_activations,
                outputs, WIDTH};
    dspark_step_pack(instruction_set, &m, f->stored, rows, row_bytes, grid, 2);
    return m;
}

static void run(int instruction_set, const network *n, const kv_cache *c, int start, int rows, float *logits)
{
    static int32_t counting[ROWS];
    for (int i = 0; i < ROWS; i++)
        counting[i] = i;
    pass_args p = {
        counting + start,       &(segment){0, start, 0, rows, start - start % 2, start + rows - (start + rows) % 2},
        .logit_rows = counting, .logits = logits + start * VOCABULARY,
        .rows = rows,           .segment_count = 1,
        .logit_count = rows,    .ngram_embeddings = waves + start * WIDTH};
    while ((p.scratch_bytes = dspark_step_pass(instruction_set, n, c, &p, NULL, 1 + (rows + 1) % 3)))
        p.scratch = aligned_alloc(64, p.scratch_bytes);
    free(p.scratch);
}

/* Give a layer with attention mixers, n-grams and an indexer. With quantised weights, the indexer's queries are zeros,
 * so that rounding selects no other blocks. */
static void make_qwen4(int instruction_set, const format *f, int int8_activations, network *n, decoder_layer *layer)
{
    static float ones[STREAMS * WIDTH], zeros[HEAD];
    for (int i = 0; i < STREAMS * WIDTH; i++)
        ones[i] = 1;
    for (int i = 0; i < ROWS * WIDTH; i++)
        waves[i] = sinf(i) / 4;
    const matrix wide = random_matrix(instruction_set, f, int8_activations, STREAMS * WIDTH);
    n->stream_count = STREAMS;
    n->last_mixer = (stream_mixer){wide, wide, ones, NULL};
    layer->attention_mixer = layer->ffn_mixer = (stream_mixer){wide, wide, ones, waves};
    n->norm = layer->input_norm = layer->ffn_norm = NULL;
    n->ngrams = (ngram_layer){wide, layer->up, ones, ones, ones, waves, .kernel_size = NGRAM_TAPS, .dilation = 2};
    n->sparse = (sparse_sizes){1, WIDTH / HEAD, HEAD, .block_positions = 2, .selected_blocks = 5};
    layer->indexer = (indexer_weights){layer->up, random_matrix(instruction_set, f, int8_activations, HEAD),
                                       f->stored ? zeros : ones, ones};
}

/* Give a matrix a Hadamard rotation whose blocks span two heads. */
static void add_rotation(matrix *weight)
{
    static float signs[WIDTH];
    for (int i = 0; i < WIDTH; i++)
        signs[i] = i % 3 ? 1 : -1;
    weight->hadamard_block_size = 2 * HEAD;
    weight->hadamard_signs = signs;
}

static int same_in_pieces(int instruction_set, const format *f, int int8_activations, float *logits)
{
    static float ones[WIDTH], zeros[WIDTH], cosine[LENGTH * HEAD], sine[LENGTH * HEAD], scales[4 * LENGTH],
        pieces[ROWS * VOCABULARY];
    static float keys[2 * LENGTH * HEAD], values[2 * LENGTH * HEAD];
    for (int i = 0; i < LENGTH * HEAD; i++)
        ones[i % WIDTH] = 1, cosine[i] = cosf(i / 2), sine[i] = sinf(i / 2) * (i % 2 ? 1 : -1);
    srand(1);
    decoder_layer layer = {.input_norm = ones, .ffn_norm = ones, .cosine = cosine, .sine = sine};
    layer.kv_heads = 2, layer.head_dim = layer.rotary_dim = HEAD, layer.query_scale = layer.output_scale = 1;
    matrix *const all[] = {&layer.k, &layer.v, &layer.q, &layer.out, &layer.gate, &layer.up, &layer.down};
    for (int i = 0; i < 7; i++)
        *all[i] = random_matrix(instruction_set, f, int8_activations, i < 2 ? 2 * HEAD : WIDTH);
    const matrix tied = random_matrix(instruction_set, f, int8_activations, VOCABULARY);
    network n = {&layer,  ones, .embedding = tied, .lm_head = tied,         .layer_count = 1,
                 WIDTH,   4,    VOCABULARY,        .max_positions = LENGTH, 2,
                 2 * HEAD};
    n.epsilon = n.output_norm_epsilon = 1e-5, n.embedding_scale = n.residual_scale = n.logit_scale = 1;
    /* Weights in PQ2_0 are rotated, as in Bonsai. */
    if (f->stored == 142) {
        for (int i = 0; i < 7; i++)
            add_rotation(all[i]);
        add_rotation(&n.embedding);
        add_rotation(&n.lm_head);
    }
    /* Weights in floats get the departures from a Llama; those in F32 also keys and values in floats. */
    const int element_bytes = int8_activations ? 1 : f->bytes == 4 ? 4 : 2;
    if (f->is_qwen4) {
        make_qwen4(instruction_set, f, int8_activations, &n, &layer);
    } else if (f->weights == 1) {
        layer.attention_output_norm = layer.ffn_output_norm = layer.v_norm = layer.sinks = ones;
        layer.window = 3, layer.query_scale = layer.output_scale = 2;
        n.gelu = 1, n.embedding_scale = n.residual_scale = n.logit_cap = 2;
    }
    /* Those in F32, Q8_0 and Q4_K get experts. Rounding must not choose other ones, so a bias alone routes codes. */
    if (!f->is_qwen4 && (f->stored == 0 || f->stored == 8 || f->stored == 12)) {
        static const float scores[BLOCK] = {0.5f, 0, 1};
        layer.experts =
            (moe_weights){random_matrix(instruction_set, formats, 0, EXPERTS), .router_norm = ones, .input_norm = ones};
        if (f->stored)
            layer.experts.router.bias = scores, layer.experts.router_norm = zeros;
        for (matrix *m = &layer.experts.gate; m <= &layer.experts.down; m++)
            *m = random_matrix(instruction_set, f, int8_activations, EXPERTS * WIDTH);
        n.expert_count = EXPERTS, n.active_experts = 2;
    }
    /* Those in BF16 and Q4_0 get a gate, and a second layer with the delta rule. */
    decoder_layer both[2] = {layer, layer};
    if (f->stored == 30 || f->stored == 2) {
        static float convolution[4 * 2 * WIDTH], decay[] = {-0.1f, -0.5f, -1, -2};
        for (int i = 0; i < 4 * 2 * WIDTH; i++)
            convolution[i] = sinf(i);
        both[0].attention_gate = layer.q;
        both[1].delta = (delta_layer){random_matrix(instruction_set, f, int8_activations, 2 * WIDTH), layer.up,
                                      .convolution = convolution};
        both[1].delta.a = both[1].delta.b = random_matrix(instruction_set, f, 0, 4);
        both[1].delta.decay = decay, both[1].delta.dt = both[1].delta.norm = ones;
        n.layers = both, n.layer_count = 2, n.delta = (delta_sizes){1, 2, 4, HEAD, HEAD, 4};
    }
    static float states[4 * HEAD * HEAD], inputs[5 * (2 * WIDTH + 8)];
    static float raw_index_keys[LENGTH * HEAD], block_keys[LENGTH * HEAD],
        ngram_inputs[NGRAM_RING_ROWS][STREAMS * WIDTH];
    kv_cache c = {
        (char *)keys, (char *)values, int8_activations ? scales : NULL, 1, LENGTH, element_bytes, states, inputs, 5,
        NULL};
    c.is_int16 = element_bytes == 2 && f->stored % 2 == 0 && !f->is_qwen4;
    c.raw_index_keys = (char *)raw_index_keys;
    c.block_keys = (char *)block_keys;
    c.ngram_inputs = ngram_inputs[0];
    c.ngram_ring_rows = NGRAM_RING_ROWS;
    run(instruction_set, &n, &c, 0, ROWS, logits);
    for (int start = 0, rows = 1; start < ROWS; start += rows++)
        run(instruction_set, &n, &c, start, rows, pieces);
    return !memcmp(pieces, logits, sizeof pieces);
}

enum { LONG_FP32 = 300, LONG_FP16, LONG_INT16, LONG_BYTES };
/* The compared rows lie around the end of the first span. Their windows reach back across the wrap of the ring. */
enum { LONG_START = 490, LONG_LENGTH = 544, WINDOW = 100, RING_LENGTH = 224, PREFILL_ROWS = 35, DRAFT_ROWS = 4 };

/* Run `rows` positions from `start` on. `token_shift` makes their tokens those of rejected drafts. */
static void run_long(int instruction_set, const network *n, const kv_cache *c, int start, int rows, int token_shift,
                     int threads, float *logits)
{
    int32_t tokens[ROWS], counting[ROWS];
    for (int i = 0; i < rows; i++) {
        tokens[i] = ((start + i) * (start + i) / 3 + token_shift) % VOCABULARY;
        counting[i] = i;
    }
    pass_args p = {tokens, &(segment){0, start, 0, rows}, .logit_rows = counting, .logits = logits, .rows = rows};
    p.segment_count = 1;
    p.logit_count = logits ? rows : 0;
    while ((p.scratch_bytes = dspark_step_pass(instruction_set, n, c, &p, NULL, threads)))
        p.scratch = aligned_alloc(64, p.scratch_bytes);
    free(p.scratch);
}

/* Compute ROWS rows after a long prompt: at once, each alone, and in growing pieces after rejected drafts. */
static int long_same_in_pieces(int instruction_set, int cache_format, float *logits)
{
    static float ones[WIDTH], pieces[ROWS * VOCABULARY];
    static float keys[2][LONG_LENGTH * HEAD], values[2][LONG_LENGTH * HEAD], scales[2][2 * LONG_LENGTH];
    for (int i = 0; i < WIDTH; i++)
        ones[i] = 1;
    srand(1);
    decoder_layer layer = {
        .input_norm = ones, .ffn_norm = ones, .kv_heads = 1, .head_dim = HEAD, .query_scale = 8, .output_scale = 1};
    matrix *const all[] = {&layer.k, &layer.v, &layer.q, &layer.out, &layer.gate, &layer.up, &layer.down};
    for (int i = 0; i < 7; i++)
        *all[i] = random_matrix(instruction_set, formats, 0, i < 2 ? HEAD : WIDTH);
    decoder_layer both[2] = {layer, layer};
    both[1].window = WINDOW;
    both[1].in_ring = 1;
    const matrix tied = random_matrix(instruction_set, formats, 0, VOCABULARY);
    network n = {both, ones,       .embedding = tied,           .lm_head = tied, .layer_count = 2, WIDTH,
                 4,    VOCABULARY, .max_positions = LONG_LENGTH};
    n.full_kv_heads = n.ring_kv_heads = 1;
    n.full_kv_elements = n.ring_kv_elements = HEAD;
    n.epsilon = n.output_norm_epsilon = 1e-5;
    n.embedding_scale = n.residual_scale = n.logit_scale = 1;

    const int element_bytes = cache_format == LONG_FP32 ? 4 : cache_format == LONG_BYTES ? 1 : 2;
    kv_cache caches[2];
    for (int i = 0; i < 2; i++) {
        caches[i] = (kv_cache){memset(keys[i], 0, sizeof keys[i]),    memset(values[i], 0, sizeof values[i]),
                               element_bytes == 1 ? scales[i] : NULL, 1,
                               i ? RING_LENGTH : LONG_LENGTH,         element_bytes};
        caches[i].is_int16 = cache_format == LONG_INT16;
    }
    caches[0].rings = caches + 1;
    for (int start = 0; start < LONG_START; start += PREFILL_ROWS)
        run_long(instruction_set, &n, caches, start, PREFILL_ROWS, 0, 1, NULL);
    run_long(instruction_set, &n, caches, LONG_START, ROWS, 0, 1, logits);
    int same = 1;
    for (int growth = 0; growth < 2; growth++) {
        for (int done = 0, rows = 1; done < ROWS; done += rows, rows += growth) {
            if (growth)
                run_long(instruction_set, &n, caches, LONG_START + done, rows + DRAFT_ROWS, 1, 1, NULL);
            run_long(instruction_set, &n, caches, LONG_START + done, rows, 0, 1 + done % 3, pieces + done * VOCABULARY);
        }
        same &= !memcmp(pieces, logits, sizeof pieces);
    }
    return same;
}

enum { ROW_MAJOR_BF16 = 100, ROW_MAJOR_FP8, ROW_MAJOR_FP8_SMALL_BLOCKS, EXPERTS_FP4 };

static void multiply_stored(int instruction_set, int stored, int start, int rows, float *y)
{
    static uint8_t codes[WIDTH * WIDTH * 2], scales[WIDTH * WIDTH / BLOCK];
    static float x[ROWS * WIDTH], weights[ROWS];
    static int64_t chosen[ROWS];
    if (!weights[0]) {
        for (size_t i = 0; i < sizeof codes; i++)
            codes[i] = (uint8_t)(rand() & 0xbf); /* finite in every format */
        for (size_t i = 0; i < sizeof scales; i++)
            scales[i] = (uint8_t)(122 + rand() % 3);
        for (int i = 0; i < ROWS * WIDTH; i++)
            x[i] = sinf(i), weights[i % ROWS] = 1 + i % ROWS, chosen[i % ROWS] = i % ROWS % EXPERTS;
    }
    const openmp_threads c = {NULL, 1 + (rows + 1) % 3};
    const int tile = stored == ROW_MAJOR_BF16 ? 0 : stored == ROW_MAJOR_FP8 ? FP8_LARGE_BLOCK : BLOCK;
    const row_major_matrix m = {codes, tile ? scales : NULL, 2 * WIDTH, WIDTH / BLOCK, tile};
    moe_args asked = {x + start * WIDTH, weights + start, chosen + start, y + start * WIDTH, .rows = rows, .k = 1};
    if (stored != EXPERTS_FP4) {
        dspark_step_row_major_matmul(instruction_set, &(row_major_matmul_args){m, WIDTH, WIDTH, asked.x, asked.y, rows},
                                     &c);
        return;
    }
    srand(1);
    const matrix all = random_matrix(instruction_set, &(format){39, 17, 32, 0, 0, 0x78}, 0, 2 * WIDTH);
    while ((asked.scratch_bytes =
                dspark_step_experts(instruction_set, &(expert_shard){all, all, all, 1, 2, 1.5}, &asked, &c)))
        asked.scratch = aligned_alloc(64, asked.scratch_bytes);
    free(asked.scratch), free(all.panels);
}

static int stored_same_in_pieces(int instruction_set, int stored, float *y)
{
    static float pieces[ROWS * WIDTH];
    multiply_stored(instruction_set, stored, 0, ROWS, y);
    for (int start = 0, rows = 1; start < ROWS; start += rows++)
        multiply_stored(instruction_set, stored, start, rows, pieces);
    return !memcmp(pieces, y, sizeof pieces);
}

/* f: NULL for a product from stored bytes, and for a long context. */
static void compare(const format *f, int stored, int int8_activations)
{
    static float plain[ROWS * WIDTH], found[ROWS * WIDTH];
    for (int instruction_set = 0; instruction_set < 8; instruction_set++) {
        if (!(dspark_step_instructions() >> instruction_set & 1))
            continue;
        const int is_long = stored >= LONG_FP32;
        const int same = f         ? same_in_pieces(instruction_set, f, int8_activations, found)
                         : is_long ? long_same_in_pieces(instruction_set, stored, found)
                                   : stored_same_in_pieces(instruction_set, stored, found);
        if (instruction_set == 0)
            memcpy(plain, found, sizeof plain);
        double apart = 0, size = 0;
        uint32_t digest = 0, bits;
        for (int i = 0; i < ROWS * (f || is_long ? VOCABULARY : WIDTH); i++) {
            apart += pow(found[i] - plain[i], 2), size += pow(plain[i], 2);
            memcpy(&bits, found + i, sizeof bits);
            digest = (digest << 5 | digest >> 27) * 2654435761u + bits;
        }
        printf("%d %d %d %g %d %08x\n", instruction_set, stored, int8_activations, sqrt(apart / size), same, digest);
    }
}

int main(int argument_count, char **arguments)
{
    for (const format *f = formats; f < formats + sizeof formats / sizeof *f; f++)
        for (int int8_activations = 0; int8_activations < 2; int8_activations++)
            compare(f, f->is_qwen4 ? QWEN4_FORMATS + f->stored : f->stored, int8_activations);
    for (int stored = ROW_MAJOR_BF16; stored <= EXPERTS_FP4; stored++)
        compare(NULL, stored, 0);
    for (int cache_format = LONG_FP32; argument_count > 1 && cache_format <= LONG_BYTES; cache_format++)
        compare(NULL, cache_format, cache_format == LONG_BYTES);
    return 0;
}
