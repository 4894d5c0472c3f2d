/* The state of a forward pass, which every stage receives as its only argument.
 *
 * A *stage* is one parallel step of the pass, with a barrier after it (see run_stage.h). The thread that drives the
 * pass owns one `thread_context`, and sets the next stage's parameters in it. Each thread then runs the stage on a
 * read-only copy with its own index and scratch buffers, much like ggml's ggml_compute_params. Stages pass their
 * results to each other in the shared buffers, which scratch.h allocates.
 */
#include "claims.h"
#include "waiting.h"

/* A matmul works on about this many bytes of activations at a time, so that they stay in the L2 cache. */
#define CHUNK_BYTES (192 << 10)
/* Gated DeltaNet applies this many rows to one panel of its state, while that panel is in the L1 cache. */
#define DELTA_ROWS 8
/* Up to this many rows, attention also parallelises over KV splits. More rows have enough queries for all threads. */
#define MAX_DECODE_ROWS 16
/* The indexer scores the KV blocks for this many rows at a time, which bounds the memory of the scores. */
#define INDEXER_BATCH_ROWS 32

/* Where a row's token belongs in the KV cache. */
typedef struct {
    int64_t slot, position;
} row_location;

/* The largest logit of a row among those that one thread has computed. */
typedef struct {
    float logit;
    int32_t token;
} argmax_candidate;

/* Rows that go through one expert together. An expert with more than a chunk of rows has several batches. */
typedef struct {
    int64_t expert;
    int64_t first_choice; /* the batch's start in `moe_routing.sorted_choices` */
    int64_t row_count;
    int64_t intermediate_row; /* its start in `moe_routing.intermediate`, at a tile boundary */
} expert_batch;

/* The routing of the current MoE layer. A *choice* is one of a row's top-k experts; choice c belongs to row c / k. */
typedef struct {
    float *scores;           /* [rows, experts rounded up to BLOCK]: the router's logits */
    int32_t *experts;        /* [choices]: the chosen expert, or -1 if another rank holds it */
    float *weights;          /* [choices]: the routing weight */
    int32_t *sorted_choices; /* the choices, sorted by expert */
    int32_t *expert_ends;    /* [experts]: where each expert's choices end in `sorted_choices` */
    expert_batch *batches;
    int64_t batch_count;
    activations intermediate; /* the input of the experts' down projections */
    float *outputs;           /* [choices, hidden_size]: the experts' outputs before weighting */
} moe_routing;

/* The buffers of a model with several residual streams. See layers/hyper_connections.h. */
typedef struct {
    float *values;        /* [rows, streams, hidden_size] */
    float *norm_scales;   /* [rows, streams]: the inverse of each stream's root mean square */
    float *low_rank;      /* [rows, streams, low rank]: each stream's term of the mixer's down projection */
    float *inject_scores; /* [rows, source stream, destination stream] */
    float *mixed;         /* [rows, hidden_size]: the mixer's output */
} stream_buffers;

/* The KV blocks that each row attends to in the current block-sparse layer. See layers/indexer.h. */
typedef struct {
    int needs_queries; /* whether any row has more blocks than it may attend to */
    float *queries;    /* [rows, indexer heads, indexer head_dim] */
    range rows;        /* the rows whose blocks are being scored */
    float *scores;     /* [those rows, score_stride] */
    int64_t score_stride;
    int32_t *blocks; /* [rows, selected_blocks], ascending; written only for rows that drop blocks */
} block_selection;

typedef struct thread_context thread_context;
typedef void stage_fn(const thread_context *);

/* How the rows of `sublayer_input` become the input of the next matmul. See input_norm.h. */
typedef struct {
    const float *weight; /* the RMSNorm weight, or NULL to quantise the rows without a norm */
    int64_t row_count;
    const matrix *consumers[5]; /* the matrices that will read the result, followed by NULL */
    const int32_t *row_indices; /* the rows to take, or NULL for the first `row_count` */
    float *float_output;        /* where to write the normed rows in fp32 too, or NULL */
} norm_request;

/* The parameters of an all-reduce, which computes residual += scale * norm(the sum over all ranks). */
typedef struct {
    int64_t quant_bytes; /* the size of a value in transit, 1 or 2 */
    float scale;
    const float *norm; /* NULL for no norm */
    /* If these are set, the routed and the shared experts are reduced and normed separately, and then added. */
    const float *routed_norm, *shared_norm;
} all_reduce_spec;

struct thread_context {
    /* The driving thread sets these parameters between stages. */
    stage_fn *stage;
    work_queues queues;
    int64_t layer_index;
    int64_t tap_index; /* the next entry of `pass->tap_layers` to write */
    /* This says which tensor the ranks compute in shards and all-gather next. */
    enum { SHARDED_HEADS, SHARDED_FFN, SHARDED_RESIDUAL } sharded_tensor;
    int64_t shard_floats; /* the stride from one rank's shard to the next in `shards` */
    all_reduce_spec all_reduce;
    int64_t slice_start; /* the row of the whole pass at which `residual` begins; see `run_slices` */
    int overlaps;        /* whether other slices are computed while this one's sums are in transit */
    int kernels_differ;  /* whether the ranks use different instruction sets */
    norm_request norm;
    const stream_mixer *mixer;
    const float *output_norm; /* the RMSNorm weight for the current sublayer's output, or NULL */

    /* These are the arguments of the pass. */
    const network *net;
    const kv_cache *cache;
    const pass_args *pass;
    const tap_inputs *tap_inputs; /* NULL unless the pass fills a drafter's KV cache from taps */
    const openmp_threads *openmp; /* NULL for dspark's own thread pool */

    int thread_index, thread_count; /* in the current stage, like ggml's ith and nth */
    int max_threads;                /* the most that any stage may use */
    int64_t *throttled_since_ns;    /* NULL unless a benchmark slows this thread; see `throttle` */

    /* All threads share these buffers. */
    float *residual;         /* [rows, hidden_size]: the residual stream */
    float *sublayer_output;  /* [rows, hidden_size]: an output that is not yet added to the residual stream */
    float *per_layer_inputs; /* [rows, layers, width of one input] */
    float *queries;          /* [KV heads, rows, query heads per KV head, head_dim] */
    float *projected;        /* [rows, width]: attention's gate, DeltaNet's projections, or the n-gram keys */
    float *shards;           /* [ranks, shard_floats]: the all-gather buffer, each [rows, that rank's columns] */
    char *quantized_sums;    /* [slices, ranks, rows of the slice, bytes per row]: the all-reduce buffer */
    float *rounding_errors;  /* [rows, hidden_size]: the error feedback of the 8-bit all-reduce */
    row_location *locations; /* [rows] */
    argmax_candidate *argmax_candidates; /* [max_threads, logit_count] */
    char *partials;                      /* an `attention_partial` for each query and KV split that threads share */
    _Atomic int *splits_done;            /* a counter of finished splits per query batch, 0 between stages */
    int64_t partial_count;
    int64_t max_head_dim;
    activations normed;           /* the normed input of a sublayer */
    activations attention_output; /* the input of attention's output projection */
    activations intermediate;     /* the input of the FFN's down projection, and of some rarer matmuls */
    moe_routing routing;
    stream_buffers streams;
    block_selection selection;
    char *thread_scratch; /* [max_threads, thread_scratch_bytes]: the memory of the buffers below */
    size_t thread_scratch_bytes;
    int64_t max_in_features; /* over all matrices */

    /* Each thread has its own copy of these buffers. */
    activations local_normed;         /* the replacement of `normed` for up to one tile of rows */
    activations gathered;             /* the rows of one expert batch, or one chunk of a mixer's input */
    super_block_scales *super_scales; /* See `with_super_scales`. */
    float *row_buffer;                /* one temporary row, as wide as the widest embedding */
    float *attention_scores;          /* [queries of a batch, padded_stride(KV_SPLIT)] */
    char *local_partials;             /* [2, queries of a batch]: the merged splits so far, and the next split */
    float *delta_rows;                /* [DELTA_ROWS, the query, key and value of one head] */
    float *delta_state;               /* a copy of one head's state, for rows that may be rolled back */
};

/* Return the number of rows in a chunk, in whole tiles. It allows three bytes per activation. */
INLINE int64_t chunk_rows(int64_t in_features) { return round_up(CHUNK_BYTES / (3 * in_features) + 1, TILE_ROWS); }

INLINE int64_t streams_width(const network *net) { return net->stream_count * net->hidden_size; }

/* Return a row of the input of attention, the FFN or the LM head, before its norm. */
INLINE const float *sublayer_input(const thread_context *ctx, int64_t row)
{
    return (ctx->net->stream_count ? ctx->streams.mixed : ctx->residual) + row * ctx->net->hidden_size;
}

/* Return the segment (the request) that a row belongs to. */
INLINE const segment *segment_of(const thread_context *ctx, int64_t row)
{
    const segment *seg = ctx->pass->segments;
    while (row >= seg->first_row + seg->row_count)
        seg++;
    return seg;
}

/* Place one thread's private buffers at `base`, and return their size. With a NULL `base`, only the size is useful. */
static size_t alloc_thread_scratch(thread_context *ctx, void *base)
{
    arena scratch = {.base = base};
    ctx->local_normed = alloc_activations_with_super_scales(&scratch, TILE_ROWS, ctx->net->hidden_size);
    if (ctx->net->expert_count || ctx->net->stream_count)
        ctx->gathered =
            alloc_activations_with_super_scales(&scratch, chunk_rows(ctx->net->hidden_size), ctx->net->hidden_size);
    /* This size is an upper bound for a chunk or an expert batch of any matrix. */
    if (INTERLEAVE_K_QUANTS)
        ctx->super_scales =
            arena_alloc(&scratch, (CHUNK_BYTES / 3 + chunk_rows(ctx->net->hidden_size) * ctx->max_in_features) /
                                      (TILE_ROWS * SUPER_BLOCK) * (int64_t)sizeof(super_block_scales));
    ctx->row_buffer =
        arena_alloc(&scratch, max_i64(ctx->net->hidden_size, ctx->net->per_layer_embedding.in_features) * 4);
    const int64_t queries = ctx->net->sparse.layers ? ctx->net->heads : MAX_QUERY_BATCH;
    ctx->attention_scores = arena_alloc(&scratch, queries * padded_stride(KV_SPLIT) * 4);
    ctx->local_partials = arena_alloc(&scratch, 2 * queries * partial_bytes(ctx->max_head_dim));
    ctx->delta_rows = arena_alloc(&scratch, DELTA_ROWS * (2 * ctx->net->delta.key_dim + ctx->net->delta.value_dim) * 4);
    ctx->delta_state = arena_alloc(&scratch, ctx->net->delta.key_dim * ctx->net->delta.value_dim * 4);
    return scratch.used;
}

INLINE void copy_range(float *dst, const float *src, range part)
{
    memcpy(dst + part.begin, src + part.begin, (size_t)(part.end - part.begin) * 4);
}

INLINE int uses_all_gather(const thread_context *ctx) { return ctx->pass->group && !ctx->pass->group->quant_bytes; }
INLINE int uses_all_reduce(const thread_context *ctx) { return ctx->pass->group && ctx->pass->group->quant_bytes; }

/* Return the size of one row's sum in the all-reduce. Each block has a two-byte scale and its quants. */
INLINE int64_t quantized_sum_bytes(int64_t hidden_size, int64_t quant_bytes)
{
    return hidden_size / BLOCK * (2 + BLOCK * quant_bytes);
}

/* Return the most that an all-reduce sends per row, which is two sums of 16 bits. */
INLINE int64_t max_all_reduce_row_bytes(int64_t hidden_size) { return 2 * quantized_sum_bytes(hidden_size, 2); }

/* Return the columns that a rank computes of `tensor`, which is one of the SHARDED_* values. */
INLINE range shard_columns(const rank_group *group, int tensor, int64_t rank)
{
    const int64_t *bounds = group->bounds + tensor * (group->size + 1);
    return (range){bounds[rank], bounds[rank + 1]};
}

static int64_t max_shard_width(const rank_group *group, int tensor)
{
    int64_t widest = 0;
    for (int64_t rank = 0; rank < group->size; rank++) {
        const range columns = shard_columns(group, tensor, rank);
        widest = columns.end - columns.begin > widest ? columns.end - columns.begin : widest;
    }
    return widest;
}

/* Return one row of a rank's shard in the all-gather buffer. */
INLINE float *shard_row(const thread_context *ctx, int64_t rank, int64_t row)
{
    const range columns = shard_columns(ctx->pass->group, ctx->sharded_tensor, rank);
    return ctx->shards + rank * ctx->shard_floats + row * (columns.end - columns.begin);
}

/* Pass values on as input of the next matmul. They go to `dst`, or to this rank's shard if an all-gather comes
 * first. */
INLINE void emit_activations(const thread_context *ctx, const activations *dst, int64_t row, int64_t first_input,
                             const float *x, int64_t count)
{
    if (uses_all_gather(ctx))
        __builtin_memcpy(shard_row(ctx, ctx->pass->group->rank, row) + first_input, x, (size_t)count * 4);
    else
        quantize_row(dst, row, first_input, x, count);
}

static moe_routing alloc_routing(arena *scratch, const network *net, int64_t rows)
{
    const int64_t choices = rows * net->active_experts;
    const int64_t expert_width = net->layers->experts.down.in_features;
    const int64_t max_used_experts = min_i64(choices, net->expert_count);
    moe_routing routing = {.scores = arena_alloc(scratch, rows * round_up(net->expert_count, BLOCK) * 4)};
    routing.experts = arena_alloc(scratch, choices * 4);
    routing.weights = arena_alloc(scratch, choices * 4);
    routing.sorted_choices = arena_alloc(scratch, choices * 4);
    routing.expert_ends = arena_alloc(scratch, net->expert_count * 4);
    routing.batches = arena_alloc(scratch, (max_used_experts + choices / TILE_ROWS) * (int64_t)sizeof(expert_batch));
    routing.intermediate = alloc_activations(scratch, choices + max_used_experts * TILE_ROWS, expert_width);
    routing.outputs = arena_alloc(scratch, choices * net->hidden_size * 4);
    return routing;
}

static stream_buffers alloc_streams(arena *scratch, const network *net, int64_t rows)
{
    const int64_t streams = rows * net->stream_count;
    stream_buffers buffers = {.values = arena_alloc(scratch, streams * net->hidden_size * 4)};
    buffers.norm_scales = arena_alloc(scratch, streams * 4);
    buffers.low_rank = arena_alloc(scratch, rows * net->last_mixer.down.out_features * 4);
    buffers.inject_scores = arena_alloc(scratch, streams * net->stream_count * 4);
    buffers.mixed = arena_alloc(scratch, rows * net->hidden_size * 4);
    return buffers;
}

/* The indexer's scores grow in steps of this many blocks, because each growth makes Python remap all scratch memory. */
#define SCORES_GROWTH 4096

static block_selection alloc_selection(arena *scratch, const sparse_sizes *sizes, const pass_args *pass)
{
    int64_t longest_sequence = 0;
    for (const segment *seg = pass->segments; seg < pass->segments + pass->segment_count; seg++)
        longest_sequence = max_i64(longest_sequence, seg->start_position + seg->row_count);
    block_selection selection = {.score_stride =
                                     padded_stride(round_up(longest_sequence / sizes->block_positions, SCORES_GROWTH))};
    selection.queries = arena_alloc(scratch, pass->rows * sizes->heads * sizes->head_dim * 4);
    selection.scores = arena_alloc(scratch, min_i64(pass->rows, INDEXER_BATCH_ROWS) * selection.score_stride * 4);
    selection.blocks = arena_alloc(scratch, pass->rows * sizes->selected_blocks * 4);
    return selection;
}

/* Return the most `attention_partial` that threads share in any one layer. */
static int64_t count_partials(const network *net, const pass_args *pass)
{
    if (net->sparse.layers) {
        const int64_t max_positions = (net->sparse.selected_blocks + 1) * net->sparse.block_positions;
        return pass->rows <= MAX_DECODE_ROWS
                   ? pass->rows * net->heads * (round_up(max_positions, SPARSE_KV_SPLIT) / SPARSE_KV_SPLIT)
                   : 0;
    }
    int64_t count = 0;
    for (const segment *seg = pass->segments; seg < pass->segments + pass->segment_count; seg++)
        if (seg->row_count <= MAX_DECODE_ROWS && seg->start_position + seg->row_count > KV_SPLIT)
            count += seg->row_count * net->heads * splits_of((range){0, seg->start_position + seg->row_count}).end;
    return count;
}

/* In a Gated DeltaNet layer, a row of `projected` is | qkv | b | a | z |, each padded to whole blocks. These are the
 * columns at which b, a and z begin, and the total width. */
typedef struct {
    int64_t b, a, z, width;
} delta_columns;

INLINE delta_columns delta_columns_of(const delta_layer *delta)
{
    const int64_t b = delta->qkv.out_features;
    const int64_t heads = round_up(delta->b.out_features, BLOCK);
    return (delta_columns){b, b + heads, b + 2 * heads, b + 2 * heads + delta->z.out_features};
}

/* Return the rows of an MTP head's input projection, which has one for each residual stream of each token. */
INLINE int64_t mtp_input_rows(const thread_context *ctx)
{
    return ctx->pass->rows * max_i64(1, ctx->net->stream_count);
}

/* Place all shared buffers in the pass's scratch memory, and return the bytes needed. This writes nothing to that
 * memory, so the caller can check its size afterwards. */
static size_t alloc_pass_scratch(thread_context *ctx, int max_threads)
{
    const network *net = ctx->net;
    const pass_args *pass = ctx->pass;
    arena scratch = {.base = pass->scratch};
    ctx->max_threads = max_threads;
    ctx->queues = alloc_work_queues(&scratch, max_threads);
    ctx->residual = arena_alloc(&scratch, pass->rows * net->hidden_size * 4);
    int64_t attention_width = 0;
    int64_t projected_width = 0;
    int64_t intermediate_width =
        ctx->tap_inputs ? ctx->tap_inputs->taps_to_hidden.in_features : net->mtp_projection.in_features;
    for (const decoder_layer *layer = net->layers; layer < net->layers + net->layer_count; layer++) {
        attention_width = max_i64(attention_width, layer->out.in_features);
        ctx->max_head_dim = max_i64(ctx->max_head_dim, layer->head_dim);
        projected_width = max_i64(projected_width,
                                  max_i64(layer->attention_gate.out_features, delta_columns_of(&layer->delta).width));
        intermediate_width =
            max_i64(intermediate_width, max_i64(layer->down.in_features, layer->per_layer_out.in_features));
    }
    projected_width = max_i64(projected_width, net->ngrams.key.out_features);
    intermediate_width = max_i64(intermediate_width, net->ngrams.key.in_features);
    ctx->sublayer_output = arena_alloc(&scratch, pass->rows * net->hidden_size * 4);
    ctx->per_layer_inputs = arena_alloc(&scratch, pass->rows * net->per_layer_projection.out_features * 4);
    ctx->queries = arena_alloc(&scratch, pass->rows * attention_width * 4);
    ctx->projected = arena_alloc(&scratch, pass->rows * projected_width * 4);
    ctx->locations = arena_alloc(&scratch, pass->rows * (int64_t)sizeof(row_location));
    ctx->argmax_candidates = arena_alloc(&scratch, max_threads * pass->logit_count * (int64_t)sizeof(argmax_candidate));
    ctx->normed = alloc_activations_with_super_scales(
        &scratch, pass->rows > pass->logit_count ? pass->rows : pass->logit_count, net->hidden_size);
    ctx->attention_output = alloc_activations(&scratch, pass->rows, attention_width);
    ctx->intermediate = alloc_activations(&scratch, net->mtp_projection.out_features ? mtp_input_rows(ctx) : pass->rows,
                                          intermediate_width);
    if (net->stream_count)
        ctx->streams = alloc_streams(&scratch, net, pass->rows);
    if (net->sparse.layers)
        ctx->selection = alloc_selection(&scratch, &net->sparse, pass);
    if (net->expert_count)
        ctx->routing = alloc_routing(&scratch, net, pass->rows);
    if (uses_all_reduce(ctx)) {
        ctx->quantized_sums =
            arena_alloc(&scratch, pass->group->size * pass->rows * max_all_reduce_row_bytes(net->hidden_size));
        ctx->rounding_errors = arena_alloc(&scratch, pass->rows * net->hidden_size * 4);
        /* `broadcast_router_scores` needs this buffer. */
        if (net->stream_count)
            ctx->shards =
                arena_alloc(&scratch, pass->group->size * pass->rows * round_up(net->expert_count, BLOCK) * 4);
    }

    /* This is enough for any sharded tensor, and for whole rows of the embedding. */
    if (uses_all_gather(ctx))
        ctx->shards = arena_alloc(&scratch, pass->group->size * pass->rows *
                                                (net->hidden_size + max_shard_width(pass->group, SHARDED_HEADS) +
                                                 max_shard_width(pass->group, SHARDED_FFN)) *
                                                4);
    ctx->partial_count = count_partials(net, pass);
    ctx->partials = arena_alloc(&scratch, ctx->partial_count * partial_bytes(ctx->max_head_dim));
    ctx->splits_done = arena_alloc(&scratch, ctx->partial_count * (int64_t)sizeof *ctx->splits_done);
    ctx->max_in_features = max_i64(max_i64(net->hidden_size, attention_width),
                                   max_i64(intermediate_width, ctx->routing.intermediate.in_features));
    ctx->thread_scratch_bytes = alloc_thread_scratch(ctx, NULL);
    ctx->thread_scratch = arena_alloc(&scratch, max_threads * (int64_t)ctx->thread_scratch_bytes);
    return scratch.used;
}

/* Return one thread's even share of `count` items, in multiples of `granularity`. Rounding favours thread 0, because it
 * starts first. */
INLINE range even_share(int thread_index, int thread_count, int64_t count, int64_t granularity)
{
    const int64_t units = round_up(count, granularity) / granularity;
    const int64_t begin = (units * thread_index + thread_count - 1) / thread_count,
                  end = (units * (thread_index + 1) + thread_count - 1) / thread_count;
    return (range){min_i64(count, begin * granularity), min_i64(count, end * granularity)};
}

INLINE range thread_share(const thread_context *ctx, int64_t count, int64_t granularity)
{
    return even_share(ctx->thread_index, ctx->thread_count, count, granularity);
}

/* One thread's iterator over the tasks of a stage. */
typedef struct {
    /* These describe the loop, and are equal in all threads. */
    int64_t columns;
    int64_t task_width; /* the number of columns in a task */
    int64_t total_rows;
    int64_t rows_per_chunk;
    int64_t max_claim; /* the most tasks to claim at once, which should be few if their costs differ */
    int over_experts;  /* whether the columns are those of all expert batches, concatenated */

    /* These describe the queue from which this thread currently claims. */
    int queue_distance; /* 0 for its own queue, 1 for the next thread's, and so on */
    int64_t queue_first_column;
    int64_t tasks_per_chunk; /* 0 until the queue's size has been computed */
    int64_t task_count;
    range claimed; /* the tasks that this thread has claimed and not yet begun */

    /* These describe the current task. */
    int64_t column;
    int64_t first_row, end_row;
} task_iterator;

#define NO_CLAIM_LIMIT INT64_MAX

/* Reading an expert's weights takes about as long as computing this many rows with them. */
#define EXPERT_READ_COST_ROWS 2

/* Return the first task in a thread's queue in an MoE stage. Queues get equal costs instead of equal numbers of tasks,
 * because a popular expert has many times the rows of another. */
static int64_t first_expert_task(const thread_context *ctx, int thread_index, int64_t tasks_per_batch)
{
    const moe_routing *routing = &ctx->routing;
    const int64_t total_cost =
        routing->expert_ends[ctx->net->expert_count - 1] + EXPERT_READ_COST_ROWS * routing->batch_count;
    int64_t cost_before = total_cost * tasks_per_batch * thread_index / ctx->thread_count;
    int64_t batch = 0;
    for (int64_t task_cost; batch < routing->batch_count; cost_before -= task_cost * tasks_per_batch, batch++)
        if (cost_before < (task_cost = routing->batches[batch].row_count + EXPERT_READ_COST_ROWS) * tasks_per_batch)
            return batch * tasks_per_batch + cost_before / task_cost;
    return batch * tasks_per_batch;
}

/* Return the columns that the queue of thread `owner` starts with. */
INLINE range queue_columns(const thread_context *ctx, const task_iterator *tasks, int owner)
{
    if (!tasks->over_experts)
        return even_share(owner, ctx->thread_count, tasks->columns, tasks->task_width);
    const int64_t tasks_per_batch = tasks->columns / tasks->task_width / ctx->routing.batch_count;
    return (range){first_expert_task(ctx, owner, tasks_per_batch) * tasks->task_width,
                   first_expert_task(ctx, owner + 1, tasks_per_batch) * tasks->task_width};
}

/* If a benchmark runs this thread at half speed, spin for as long as it has worked since the last call. */
INLINE void throttle(const thread_context *ctx)
{
    if (!ctx->throttled_since_ns)
        return;
    const int64_t until_ns = 2 * now_ns() - *ctx->throttled_since_ns;
    while ((*ctx->throttled_since_ns = now_ns()) < until_ns)
        ;
}

/* Fill `tasks->claimed` from this thread's queue, or else from another's. Return 0 if all queues are empty. */
static int claim_next_tasks(const thread_context *ctx, task_iterator *tasks)
{
    for (; tasks->queue_distance < ctx->thread_count;
         tasks->queue_distance =
             next_nonempty_queue(&ctx->queues, ctx->thread_count, ctx->thread_index, tasks->queue_distance + 1)) {
        const int owner = thread_at_distance(ctx->thread_count, ctx->thread_index, tasks->queue_distance);
        if (!tasks->tasks_per_chunk) {
            const range share = queue_columns(ctx, tasks, owner);
            tasks->queue_first_column = share.begin;
            tasks->tasks_per_chunk = (share.end - share.begin + tasks->task_width - 1) / tasks->task_width;
            tasks->task_count = tasks->total_rows <= tasks->rows_per_chunk
                                    ? tasks->tasks_per_chunk
                                    : tasks->tasks_per_chunk *
                                          ((tasks->total_rows + tasks->rows_per_chunk - 1) / tasks->rows_per_chunk);
        }
        tasks->claimed = ctx->thread_count == 1
                             ? (range){tasks->claimed.end, tasks->task_count}
                             : claim_tasks(&ctx->queues, ctx->thread_count, owner, tasks->queue_distance > 0,
                                           tasks->task_count, tasks->max_claim);
        if (tasks->claimed.begin < tasks->claimed.end)
            return 1;
        tasks->tasks_per_chunk = 0;
    }
    return 0;
}

/* Advance to this thread's next task. Return 0 if none is left. */
static int next_task(const thread_context *ctx, task_iterator *tasks)
{
    throttle(ctx);
    if (tasks->claimed.begin == tasks->claimed.end && !claim_next_tasks(ctx, tasks))
        return 0;
    /* The first chunk avoids the division, which would take as long as a whole task of a small matrix. */
    const int64_t task = tasks->claimed.begin++;
    const int64_t chunk = task < tasks->tasks_per_chunk ? 0 : task / tasks->tasks_per_chunk;
    tasks->column = tasks->queue_first_column + (task - chunk * tasks->tasks_per_chunk) * tasks->task_width;
    tasks->first_row = chunk * tasks->rows_per_chunk;
    tasks->end_row = min_i64(tasks->total_rows, tasks->first_row + tasks->rows_per_chunk);
    return 1;
}

/* Describe the tasks of a matmul with `columns` output features, of which each task computes `task_width`. */
#define MATMUL_TASKS(columns, task_width, total_rows, in_features)                                                     \
    {columns, task_width, total_rows, chunk_rows(in_features), .max_claim = NO_CLAIM_LIMIT}

/* Loop over this thread's part of `tasks`, and over the tiles of rows in each task. This declares the task's first
 * column, the tile's first row, and the number of the tile's rows. */
#define EACH_TILE(ctx, tasks, first_column, row, row_count, ...)                                                       \
    for (task_iterator tasks = __VA_ARGS__; next_task(ctx, &tasks);)                                                   \
        for (int64_t first_column = (tasks).column, row = (tasks).first_row, row_count;                                \
             (row_count = min_i64(TILE_ROWS, (tasks).end_row - row)) > 0; row += TILE_ROWS)

/* The parallel form of `for (index = 0; index < count; index += step)`. A thread claims up to `claim_limit` iterations
 * at once. The inner loop runs once, and only serves to declare `index`. */
#define EACH_TASK(ctx, index, count, step, claim_limit)                                                                \
    for (task_iterator tasks_ = {count, step, 1, 1, .max_claim = claim_limit}; next_task(ctx, &tasks_);)               \
        for (int64_t index = tasks_.column, once_ = 1; once_; once_ = 0)

/* The parallel loop over all rows of the pass. */
#define EACH_PASS_ROW(ctx, row) EACH_TASK(ctx, row, (ctx)->pass->rows, 1, NO_CLAIM_LIMIT)

/* Return the first panel that this thread will read in the matmul with `weight`, which may be in a later stage. */
INLINE const char *first_panel(const thread_context *ctx, const matrix *weight, int64_t task_width)
{
    const int thread_count = threads_for_matmul_rows(ctx->max_threads, weight, ctx->pass->rows);
    return panel_at(weight, even_share(ctx->thread_index, thread_count, weight->out_features, task_width).begin);
}

/* Prefetch this thread's first weights of the next matmul, so that the memory bus is not idle during the barrier. */
INLINE void prefetch_next_matmul(const thread_context *ctx, const matrix *next, int64_t task_width)
{
    const char *src = first_panel(ctx, next, task_width);
    for (int i = 0; i < PREFETCH_DISTANCE; i += 64)
        __builtin_prefetch(src + i, 0, 2);
}

/* Return a view of `x` for multiplying the rows [row, end_row) with `weight`.
 *
 * Interleaved Q4_K needs `super_block_scales`, which are missing if several threads wrote parts of each row. Each
 * thread then computes them for itself, which is faster than another stage. They stay valid until its next call. */
static activations with_super_scales(const thread_context *ctx, const activations *x, const matrix *weight, int64_t row,
                                     int64_t end_row)
{
    activations out = INPUTS_FOR(x, weight);
    if (!out.super_scales && encoding_for(weight->format, weight->int8_activations) == ACT_INT8_FOR_Q4_K) {
        out.super_scales = ctx->super_scales;
        out.super_scales_first_row = row;
        store_super_scales(&out, row, end_row);
    }
    return out;
}

/* Compute out = x @ weight^T, or out = addend + scale * (x @ weight^T) if `addend` is not NULL. Both arrays are
 * [total_rows, out_features rounded up to BLOCK], and may be the same. */
static void matmul(const thread_context *ctx, const matrix *weight, const activations *x, int64_t total_rows,
                   const float *addend, float scale, float *out)
{
    const int64_t width = round_up(weight->out_features, BLOCK);
    activations chunk;
    int64_t chunk_first_row = -1;
    EACH_TILE(ctx, tasks, column, row, row_count,
              MATMUL_TASKS(weight->out_features, PANEL_COLUMNS, total_rows, weight->in_features)) {
        output_tile y;
        if (chunk_first_row != tasks.first_row) {
            chunk_first_row = tasks.first_row;
            chunk = with_super_scales(ctx, x, weight, chunk_first_row, tasks.end_row);
        }
        prefetch_for_write(out + row * width + column, row_count, 4 * width);
        matmul_tile(weight, column, &chunk, row, (int)row_count, y);
        for (int r = 0; r < row_count; r++)
            EACH_VECTOR(v) {
                const int64_t i = (row + r) * width + column + v * LANES;
                store(out + i, addend ? fmadd(y[r][v], broadcast(scale), load(addend + i)) : y[r][v]);
            }
    }
}
