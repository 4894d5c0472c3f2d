/* The stages of a mixture of experts. Rows are grouped by expert, so a pass reads each expert that it needs once.
 *
 * Every choice gets an output of its own, and a row's outputs are added in the order of its scores. So neither the
 * other rows nor the threads change its bits.
 */
#include "stages.h"

static void score_experts(const member *me)
{
    const matrix *router = &me->net->layers[me->layer].experts.router;
    const activations normed = normed_rows(me, first_panel(me, router, COLUMNS));
    multiply(me, router, &normed, me->pass->rows, NULL, 1, me->routes.scores);
}

/* The `active` highest of `count` scores, the highest first, and of equal ones the first. */
static void highest(const float *scores, int64_t count, int64_t active, int32_t *experts)
{
    for (int32_t expert = 0; expert < count; expert++) {
        int64_t rank = least(expert, active);
        for (; rank && scores[expert] > scores[experts[rank - 1]]; rank--)
            if (rank < active)
                experts[rank] = experts[rank - 1];
        if (rank < active)
            experts[rank] = expert;
    }
}

INLINE float exp_of(float x) { return exponential(all(x))[0]; }

static void choose_experts(const member *me)
{
    const network *net = me->net;
    const float *scales = net->layers[me->layer].experts.scales;
    const int64_t active = net->active_experts;
    EACH_PASS_ROW(row) {
        const float *scores = me->routes.scores + row * up(net->expert_count, BLOCK);
        int32_t *experts = me->routes.experts + row * active;
        float *weights = me->routes.weights + row * active, total = 0;
        highest(scores, net->expert_count, active, experts);
        for (int64_t i = 0; i < active; i++)
            weights[i] = exp_of(scores[experts[i]] - scores[experts[0]]);
        for (int64_t i = 0; i < (net->softmax_of_all ? net->expert_count : active); i++)
            total += net->softmax_of_all ? exp_of(scores[i] - scores[experts[0]]) : weights[i];
        for (int64_t i = 0; i < active; i++)
            weights[i] *= (scales ? scales[experts[i]] : 1) / total;
    }
}

/* Between two stages, by the caller alone. */
static void group_choices(member *team)
{
    routing *r = &team->routes;
    const int64_t count = team->net->expert_count, choices = team->pass->rows * team->net->active_experts;
    const int64_t chunk = chunk_rows(team->net->hidden);
    memset(r->ends, 0, (size_t)count * sizeof *r->ends);
    for (int64_t c = 0; c < choices; c++)
        if (r->experts[c] >= 0)
            r->ends[r->experts[c]]++;
    r->batch_count = 0;
    for (int64_t expert = 0, first = 0, between = 0; expert < count; expert++) {
        const int64_t end = first + r->ends[expert];
        r->ends[expert] = (int32_t)first;
        for (int64_t rows; (rows = least(chunk, end - first)); first += rows, between += up(rows, TILE))
            r->batches[r->batch_count++] = (batch){expert, first, rows, between};
    }
    for (int32_t c = 0; c < choices; c++)
        if (r->experts[c] >= 0)
            r->choices[r->ends[r->experts[c]]++] = c;
}

/* A row's codes and sums as they are, so that it is encoded once however many experts it has. */
static void copy_row(const activations *from, int64_t row, const activations *to, int64_t to_row)
{
    if (to->values)
        memcpy(to->values + to_row * stride_of(to->inputs), from->values + row * stride_of(to->inputs),
               (size_t)to->inputs * 4);
    UNROLLED for (int form = 0; form < FORMS; form++) {
        if (!to->codes[form])
            continue;
        const char *in = coded_at(from, form, row, 0);
        char *out = coded_at(to, form, to_row, 0);
        const int64_t r = row % TILE, to_r = to_row % TILE, bytes = row_of_codes(form);
        for (int64_t i = 0; i < to->inputs; i += BLOCK, in += coded_bytes(form), out += coded_bytes(form)) {
            UNROLLED for (size_t sums = 0; sums < sizeof(coded); sums += 4 * TILE)
                memcpy(out + sums + 4 * to_r, in + sums + 4 * r, 4);
            memcpy(out + sizeof(coded) + to_r * bytes, in + sizeof(coded) + r * bytes, (size_t)bytes);
        }
    }
}

/* Runs its body for this member's pieces of the batches, each BLOCK of an expert's `outputs` wide. It declares the
 * batch, and the piece's first output within its expert. */
#define EACH_PIECE(b, column_, outputs)                                                                                \
    for (walk at_ = {me->routes.batch_count * (outputs), BLOCK, 1, 1, .longest_run = 4, .batched = 1};                 \
         next_piece(me, &at_);)                                                                                        \
        for (int64_t b = at_.column / (outputs), column_ = at_.column % (outputs), once_ = 1; once_; once_ = 0)

INLINE floats activated(const network *net, floats gate, floats value)
{
    const float limit = (float)net->expert_limit;
    if (!limit)
        return (net->gelu ? gelu(gate) : silu(gate)) * value;
    gate = -larger(all(-limit), -gate);
    value = -larger(all(-limit), -larger(all(-limit), value));
    if (net->limited_silu)
        return silu(gate) * value;
    return gate / (exponential(gate * -1.702f) + 1.0f) * (value + 1.0f);
}

static void expand_batches(const member *me)
{
    const routing *r = &me->routes;
    const mixture *m = &me->net->layers[me->layer].experts;
    const int64_t width = m->down.inputs, own = first_piece(me, me->number, 1);
    const activations normed = normed_rows(me, panel_at(&m->gate, r->batches[own].expert * width));
    const activations gathered = WANTED(&me->gathered, &m->gate, &m->up), between = WANTED(&r->between, &m->down);
    const activations *inputs = NULL;
    int64_t held = -1;
    EACH_PIECE(index, column, width) {
        const batch *b = r->batches + index;
        const int64_t output = b->expert * width + column;
        if (index != held) {
            fetch(panel_at(&m->gate, output), AHEAD / 2);
            inputs = b->count == me->pass->rows ? &normed : &gathered; /* a row chooses an expert once */
            for (int64_t i = 0; inputs == &gathered && i < b->count; i++)
                copy_row(&normed, r->choices[b->first + i] / me->net->active_experts, &gathered, i);
            if (inputs == &gathered)
                keep_common_scales(&gathered, 0, b->count);
            held = index;
        }
        for (int64_t row = 0, rows; (rows = least(TILE, b->count - row)) > 0; row += TILE) {
            _Alignas(64) float block[TILE][BLOCK];
            fetch_tile(&between, b->between + row, column, rows);
            for (int i = 0; i < BLOCK; i += COLUMNS) {
                tile_sums gate, value;
                panel_product(&m->gate, output + i, inputs, row, (int)rows, gate);
                panel_product(&m->up, output + i, inputs, row, (int)rows, value);
                for (int t = 0; t < rows; t++)
                    BOTH
                        store(block[t] + i + h * LANES, activated(me->net, gate[t][h], value[t][h]));
            }
            activate_tile(&between, b->between + row, column, (const float *)block, rows);
        }
    }
    fetch(panel_at(&m->down, r->batches[own].expert * me->net->hidden), AHEAD);
}

static void contract_batches(const member *me)
{
    const routing *r = &me->routes;
    const matrix *down = &me->net->layers[me->layer].experts.down;
    const int64_t width = me->net->hidden;
    activations between;
    int64_t held = -1;
    EACH_PIECE(index, column, width) {
        const batch *b = r->batches + index;
        if (index != held)
            between = with_commons(me, &r->between, down, b->between, b->between + b->count), held = index;
        for (int64_t at = column; at < column + BLOCK; at += COLUMNS)
            for (int64_t row = 0, rows; (rows = least(TILE, b->count - row)) > 0; row += TILE) {
                const int32_t *choices = r->choices + b->first + row;
                tile_sums y;
                for (int t = 0; t < rows; t++)
                    fetch_to_write(r->outputs + choices[t] * width + at, 1, 0);
                panel_product(down, b->expert * width + at, &between, b->between + row, (int)rows, y);
                for (int t = 0; t < rows; t++)
                    BOTH
                        store(r->outputs + choices[t] * width + at + h * LANES, y[t][h]);
            }
    }
}

/* The output of the shared expert, or a rank's part of a dense MLP's, which a later stage adds. */
static void contract_mlp(const member *me)
{
    multiply(me, &me->net->layers[me->layer].down, &me->between, me->pass->rows, NULL, 1, me->unnormed);
}

/* The sigmoid of the shared expert's score. It overwrites the member's line. */
static float shared_weight(const member *me, const layer *at, int64_t row)
{
    const float *x = sublayer_input(me, row);
    floats score = {0};
    if (at->post_norm) {
        rms_norm(x, at->post_norm, me->net->hidden, (float)me->net->epsilon, me->line);
        x = me->line;
    }
    for (int64_t i = 0; i < me->net->hidden; i += LANES)
        score = fused(load(x + i), load(at->experts.shared_gate + i), score);
    return 1 / (1 + exp_of(-sum_of(score)));
}

/* Write the weighted sum of the outputs of a row's routed experts. */
INLINE void sum_routed(const member *me, int64_t row, float *sum)
{
    const int64_t width = me->net->hidden, active = me->net->active_experts;
    const float *outputs = me->routes.outputs + row * active * width, *weights = me->routes.weights + row * active;
    for (int64_t i = 0; i < width; i += LANES) {
        floats total = {0};
        for (int64_t c = 0; c < active; c++)
            total = fused(load(outputs + c * width + i), all(weights[c]), total);
        store(sum + i, total);
    }
}

/* x += the weighted outputs of a row's experts, and that of the shared one. */
static void add_mixed(const member *me)
{
    const layer *at = me->net->layers + me->layer;
    const mixture *m = &at->experts;
    const int64_t width = me->net->hidden;
    const float epsilon = (float)me->net->epsilon;
    EACH_PASS_ROW(row) {
        float *x = me->x + row * width, *shared = me->unnormed + row * width, *sum = me->line;
        const float of_shared = m->shared_gate ? shared_weight(me, at, row) : 1;
        sum_routed(me, row, sum);
        if (m->output_norm) {
            rms_norm(sum, m->output_norm, width, epsilon, sum);
            rms_norm(shared, m->shared_norm, width, epsilon, shared);
        }
        if (at->down.outputs)
            add_to(sum, shared, of_shared, width);
        if (at->mlp_output_norm)
            rms_norm(sum, at->mlp_output_norm, width, epsilon, sum);
        add_to(x, sum, (float)me->net->residual_scale, width);
    }
}
