/* The compact exchange between ranks: two all-reduces per layer, of 8 or 16 bits a value.
 *
 * Each rank has some inputs of `out` and `down`, and so computes a partial sum of what they add to the residual stream.
 * It rounds that to integer codes, with a bf16 scale before each BLOCK of them. All ranks add the rounded sums of all,
 * their own included, in rank order, so they keep the same residual stream bit for bit.
 *
 * With 8 bits, a rank adds each rounding error to the same row's next sum (error feedback). The stream is then off by
 * the last rounding alone, and not by those of all layers so far. Nothing passes from one row to another.
 *
 * Functions that return an int return 0 if the other ranks are lost.
 */
#include "portable.h"

/* The number of rows that travel together while the next ones are computed. It is the same on all ranks. */
#define SLICE_ROWS 48
_Static_assert(SLICE_ROWS % TILE == 0, "a slice begins at a tile of the activations");

#define BF16_NAN 0x7fc0
#define FNV_PRIME 0x100000001b3
#define QUOTED(name) #name
#define NAME_OF(macro) QUOTED(macro)

/* The format. */

INLINE float read_scale(const char *block)
{
    uint16_t stored;
    memcpy(&stored, block, sizeof stored);
    const uint32_t bits = (uint32_t)stored << 16;
    float scale;
    memcpy(&scale, &bits, sizeof scale);
    return scale;
}

/* Round up, so that no code overflows. A NaN stays one, or a broken pass would go unnoticed. */
INLINE void write_scale(char *block, float scale)
{
    uint32_t bits;
    memcpy(&bits, &scale, sizeof bits);
    const uint16_t stored = scale == scale ? (uint16_t)((bits + 0xffff) >> 16) : BF16_NAN;
    memcpy(block, &stored, sizeof stored);
}

/* Encode `values`, and leave their rounding errors in their place. */
static void encode_sum(float *values, int64_t count, int64_t code_bytes, char *block)
{
    const float max_code = code_bytes == 1 ? 127 : 32767;
    for (float *x = values; x < values + count; x += BLOCK, block += sum_bytes(BLOCK, code_bytes)) {
        write_scale(block, magnitude(x, BLOCK) / max_code);
        const float scale = read_scale(block), inverse = scale > TINY ? 1 / scale : 0;
        UNROLLED for (int i = 0; i < BLOCK; i += LANES) {
            const ints codes = nearest(load(x + i) * inverse);
            code_bytes == 1 ? to_bytes(block + 2 + i, codes) : to_shorts(block + 2 + 2 * i, codes);
            store(x + i, load(x + i) - as_floats(codes) * scale);
        }
    }
}

static void add_decoded(float *total, int64_t count, int64_t code_bytes, const char *block)
{
    for (float *x = total; x < total + count; x += BLOCK, block += sum_bytes(BLOCK, code_bytes)) {
        const float scale = read_scale(block);
        UNROLLED for (int i = 0; i < BLOCK; i += LANES) {
            const floats codes =
                code_bytes == 1 ? from_bytes(block + 2 + i) : as_floats((widened(block + 2 + 2 * i) ^ 0x8000) - 0x8000);
            store(x + i, load(x + i) + codes * scale);
        }
    }
}

/* The stages. */

/* A row has the second sum only where its `reduction` has a `shared_norm`. */
enum { MAIN_SUM, SHARED_SUM };

/* The bytes that one rank sends for the slice at hand. */
INLINE int64_t part_bytes(const member *me)
{
    const int64_t sums = me->reduction.shared_norm ? 2 : 1;
    return sums * me->pass->rows * sum_bytes(me->net->hidden, me->reduction.code_bytes);
}

/* The parts of all ranks for the slice at hand. Slices have separate memory, because several are in transit. */
INLINE char *slice_parts(const member *me)
{
    return me->encoded_sums + me->slice_start * me->pass->group->size * max_row_bytes(me->net->hidden);
}

INLINE char *encoded_at(const member *me, int64_t rank, int sum, int64_t row)
{
    const int64_t index = sum * me->pass->rows + row;
    return slice_parts(me) + rank * part_bytes(me) + index * sum_bytes(me->net->hidden, me->reduction.code_bytes);
}

/* Encode one of this rank's partial sums. `values` may be overwritten. */
static void encode_row(const member *me, int sum, int64_t row, float *values)
{
    const int64_t width = me->net->hidden;
    if (me->reduction.code_bytes == 1) {
        float *owed = me->rounding_errors + (me->slice_start + row) * width;
        add_to(owed, values, 1, width);
        values = owed;
    }
    encode_sum(values, width, me->reduction.code_bytes, encoded_at(me, me->pass->group->rank, sum, row));
}

/* Encode the embedding, and clear the residual stream to which the sum will be added. */
static void encode_embedded(const member *me)
{
    EACH_PASS_ROW(row) {
        float *x = me->x + row * me->net->hidden;
        encode_row(me, MAIN_SUM, row, x);
        memset(x, 0, (size_t)me->net->hidden * 4);
    }
}

static void encode_product(const member *me)
{
    EACH_PASS_ROW(row)
        encode_row(me, MAIN_SUM, row, me->unnormed + row * me->net->hidden);
}

static void encode_experts(const member *me)
{
    const layer *at = me->net->layers + me->layer;
    const int64_t width = me->net->hidden;
    EACH_PASS_ROW(row) {
        float *shared = me->unnormed + row * width;
        const float of_shared = at->experts.shared_gate ? shared_weight(me, at, row) : 1;
        sum_routed(me, row, me->line);
        if (me->reduction.shared_norm)
            encode_row(me, SHARED_SUM, row, shared);
        else if (at->down.outputs)
            add_to(me->line, shared, of_shared, width);
        encode_row(me, MAIN_SUM, row, me->line);
    }
}

static void sum_over_ranks(const member *me, int sum, int64_t row, float *total)
{
    memset(total, 0, (size_t)me->net->hidden * 4);
    for (int64_t rank = 0; rank < me->pass->group->size; rank++)
        add_decoded(total, me->net->hidden, me->reduction.code_bytes, encoded_at(me, rank, sum, row));
}

static void add_reduced(const member *me)
{
    const reduction *r = &me->reduction;
    const int64_t width = me->net->hidden;
    EACH_PASS_ROW(row) {
        float *total = me->line, *shared = me->unnormed + row * width;
        sum_over_ranks(me, MAIN_SUM, row, total);
        if (r->shared_norm) {
            sum_over_ranks(me, SHARED_SUM, row, shared);
            norm_portably(me->net, total, r->routed_norm, total);
            norm_portably(me->net, shared, r->shared_norm, shared);
            add_portably(total, shared, 1, width);
        }
        if (r->norm)
            norm_portably(me->net, total, r->norm, total);
        add_portably(me->x + row * width, total, r->scale, width);
    }
}

/* Multiply the slice's rows of `attended`, which holds the whole pass, with `out`. */
static void project_attended(const member *me)
{
    const matrix *out = &me->net->layers[me->layer].out;
    activations slice = WANTED(&me->attended, out);
    if (slice.values)
        slice.values += me->slice_start * stride_of(slice.inputs);
    for (int form = 0; form < FORMS; form++)
        if (slice.codes[form])
            slice.codes[form] = coded_at(&slice, form, me->slice_start, 0);
    multiply(me, out, &slice, me->pass->rows, NULL, 1, me->unnormed);
}

/* The order of stages and transfers. */

/* Begin an all-reduce. Where nothing is computed meanwhile, the gather of `receive_sums` sends too, in one call. */
static int send_sums(member *team, stage *encoder, reduction how)
{
    const rank_group *g = team->pass->group;
    team->reduction = how;
    run_light(team, encoder);
    return !team->overlaps || !g->post(g->context, slice_parts(team), part_bytes(team));
}

static int receive_sums(member *team, reduction how)
{
    const rank_group *g = team->pass->group;
    team->reduction = how;
    if (g->gather(g->context, slice_parts(team), part_bytes(team)))
        return 0;
    run_light(team, add_reduced);
    return 1;
}

/* Call `step` for each slice of the rows, as if that were the whole pass. Only attention relates rows to each other. */
static int run_slices(member *team, const layer *at, int (*step)(member *, const layer *))
{
    const pass *whole = team->pass;
    if (!whole->group->post || whole->rows <= SLICE_ROWS)
        return step(team, at);
    float *const x = team->x;
    pass slice = *whole;
    int alive = 1;
    team->pass = &slice;
    team->overlaps = 1;
    for (; alive && team->slice_start < whole->rows; team->slice_start += SLICE_ROWS) {
        slice.rows = least(SLICE_ROWS, whole->rows - team->slice_start);
        team->x = x + team->slice_start * team->net->hidden;
        alive = step(team, at);
    }
    team->pass = whole;
    team->overlaps = 0;
    team->slice_start = 0;
    team->x = x;
    return alive;
}

INLINE reduction attention_reduction(const member *team, const layer *at)
{
    return (reduction){team->pass->group->code_bytes, (float)team->net->residual_scale,
                       .norm = at->attention_output_norm};
}

INLINE reduction feed_forward_reduction(const member *team, const layer *at)
{
    return (reduction){team->pass->group->code_bytes, (float)team->net->residual_scale, at->mlp_output_norm,
                       at->experts.output_norm, at->experts.shared_norm};
}

static int send_attention_slice(member *team, const layer *at)
{
    run(team, project_attended, for_matrix(team, &at->out));
    return send_sums(team, encode_product, attention_reduction(team, at));
}

static int receive_attention(member *team, const layer *at)
{
    return receive_sums(team, attention_reduction(team, at));
}

static int send_mlp(member *team, const layer *at)
{
    run_mlp_unadded(team, at);
    return send_sums(team, encode_product, feed_forward_reduction(team, at));
}

static int receive_attention_and_send_mlp(member *team, const layer *at)
{
    return receive_attention(team, at) && send_mlp(team, at);
}

/* Replace the router's scores by those of rank 0. */
static int adopt_leaders_scores(member *team)
{
    const rank_group *g = team->pass->group;
    const int64_t count = team->pass->rows * up(team->net->expert_count, BLOCK);
    memcpy(team->parts + g->rank * count, team->routes.scores, (size_t)count * 4);
    if (g->gather(g->context, team->parts, count * 4))
        return 0;
    memcpy(team->routes.scores, team->parts, (size_t)count * 4);
    return 1;
}

static int send_experts(member *team, const layer *at)
{
    uint64_t *digest = team->pass->group->routing_digest;
    run_light(team, norm_for_router);
    run(team, score_experts_portably, for_matrix(team, &at->experts.router));
    if (team->kernels_differ && !adopt_leaders_scores(team))
        return 0;
    run_scored_experts(team, at);
    for (int64_t choice = 0; choice < team->pass->rows * team->net->active_experts; choice++)
        *digest = (*digest ^ (uint64_t)team->routes.experts[choice]) * FNV_PRIME;
    return send_sums(team, encode_experts, feed_forward_reduction(team, at));
}

static int receive_feed_forward(member *team, const layer *at)
{
    return receive_sums(team, feed_forward_reduction(team, at));
}

/* What pass.h calls. */

/* One rank has a token's row of the embedding, and the others have zeros. */
static int reduce_embedded(member *team)
{
    const reduction how = {.code_bytes = 2, .scale = 1};
    return send_sums(team, encode_embedded, how) && receive_sums(team, how);
}

/* Find out whether the ranks use different instruction sets. Every rank computes the mixers for itself, so the routers'
 * inputs then differ in their rounding, and only a further exchange in each layer makes all choose the same experts. */
static int compare_kernels(member *team)
{
    static const char own_name[BLOCK] = NAME_OF(CODE);
    const rank_group *g = team->pass->group;
    char *names = (char *)team->parts;
    memcpy(names + g->rank * BLOCK, own_name, BLOCK);
    if (g->gather(g->context, names, BLOCK))
        return 0;
    for (int64_t rank = 0; rank < g->size; rank++)
        if (memcmp(names + rank * BLOCK, own_name, BLOCK))
            team->kernels_differ = 1;
    return 1;
}

/* Begin a layer's first all-reduce. The residual stream lacks its result until `reduce_feed_forward`. */
static int send_attention_output(member *team, const layer *at) { return run_slices(team, at, send_attention_slice); }

/* Complete the first all-reduce, compute the dense MLP or the MoE, and make the second one. */
static int reduce_feed_forward(member *team, const layer *at)
{
    const network *net = team->net;
    if (!net->expert_count && !net->stream_count)
        return run_slices(team, at, receive_attention_and_send_mlp) && run_slices(team, at, receive_feed_forward);
    /* The rest is not cut into slices: each would read most experts again, and a mixer works on the whole pass. */
    if (!run_slices(team, at, receive_attention))
        return 0;
    if (net->stream_count)
        mix_after_attention(team, at);
    return (net->expert_count ? send_experts : send_mlp)(team, at) && receive_feed_forward(team, at);
}
