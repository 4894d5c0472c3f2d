/* The interface between Python and dspark's CPU kernels. One call computes a whole forward pass of a decoder, which is
 * also called a step. README.md in this folder is the map of the code and defines its terms.
 *
 * A *row* is one token of the batch. A *slot* is one request's part of the KV cache. A *tap* is a hidden state that the
 * pass exports for a speculative drafter. BLOCK is 32, the quantisation block size.
 *
 * dspark/native/step_library.py mirrors these structures with ctypes, and tests/dspark/native/test_structure_layouts.py
 * compares the two. Every mirrored field is a pointer, a 64-bit integer or a double, so there is no padding. Flags are
 * 0 or 1.
 */
#ifndef DSPARK_STEP_H
#define DSPARK_STEP_H

#include <stddef.h>
#include <stdint.h>

/* The format of a packed matrix. Packing keeps the quants (quantised integers) and scales of the GGUF type with the
 * same name, and only reorders them for the SIMD kernels. matmul/weight_layout.h draws each layout. */
enum format {
    FORMAT_F32,
    FORMAT_F16,
    FORMAT_BF16,
    FORMAT_Q8_0,
    FORMAT_Q4_0,
    FORMAT_Q4_1,
    FORMAT_Q5_1, /* This also holds Q5_0. */
    FORMAT_Q4_K,
    FORMAT_Q5_K,
    FORMAT_Q6_K,
    FORMAT_Q2_K,
    FORMAT_Q2_G128, /* This holds PQ2_0, PTQ1_0, and Q2_0 whose scales are equal in pairs. */
    FORMAT_Q2_G64,  /* This holds any other Q2_0. */
    /* From here on, a quant is an index into a codebook of up to 16 integers. */
    FORMAT_MXFP4,
    FORMAT_NVFP4,
    FORMAT_IQ4_NL,
    FORMAT_IQ4_XS,
    FORMAT_Q3_K,
    FORMAT_TQ, /* This holds TQ1_0 and TQ2_0. */
    /* These reuse the layout and the kernels of a format above, with a codebook of their own. */
    FORMAT_IQ3_S,
    FORMAT_IQ3_XXS,
    FORMAT_IQ2, /* This holds IQ2_XXS, IQ2_XS and IQ2_S. */
    FORMAT_IQ1_M,
    FORMAT_IQ1_S,
    FORMAT_COUNT
};

/* The packed weights of a linear layer, y = x @ W^T + bias. A matrix that a model lacks has 0 `out_features`. */
typedef struct {
    void *panels;               /* the weights, with the output features padded to a multiple of BLOCK */
    const float *bias;          /* [out_features], or NULL */
    const float *output_scales; /* NVFP4's tensor scale for each BLOCK of output features, or NULL */
    int64_t format;             /* an `enum format` */
    int64_t int8_activations;   /* whether x is quantised to 8 bits instead of 16, which halves the time */
    int64_t out_features;
    int64_t in_features;
    int64_t column_bytes; /* the packed size of one output feature's weights */
    /* These describe a Hadamard rotation that x needs first, and are otherwise 0. See stages/hadamard_rotation.h. */
    int64_t hadamard_block_size;
    const float *hadamard_signs; /* [in_features] */
} matrix;

/* The weights of a mixture-of-experts (MoE) layer. See layers/moe.h. The shared expert is the layer's dense FFN. */
typedef struct {
    matrix router;
    matrix gate, up, down;    /* all routed experts, concatenated along the output features */
    const float *router_norm; /* the RMSNorm weight for the router's input */
    const float *input_norm;  /* the RMSNorm weight for the routed experts' input */
    /* The remaining fields are NULL in models that lack them. */
    const float *scales;      /* [experts]: a factor on each expert's routing weight */
    const float *output_norm; /* the RMSNorm weight for the sum of the routed experts */
    const float *shared_norm; /* the RMSNorm weight for the shared expert's output */
    const float *shared_gate; /* [hidden_size]: the weights of the shared expert's sigmoid gate */
} moe_weights;

/* The weights of a Gated DeltaNet layer, which replaces attention. See layers/delta_net.h. */
typedef struct {
    matrix qkv;
    matrix z;                 /* the projection for the output gate */
    matrix b;                 /* the projection for beta, the strength of a state update */
    matrix a;                 /* the projection for the state's decay */
    const float *convolution; /* [kernel_size, qkv.out_features] */
    const float *decay;       /* [value_heads]: -exp(A_log) */
    const float *dt;          /* [value_heads]: dt_bias */
    const float *norm;        /* the RMSNorm weight for each head's output */
    int64_t cache_index;      /* this layer's index among the DeltaNet layers */
    /* Whether the output projection expects each key head's value heads side by side, even if `tiled`. */
    int64_t groups_value_heads;
} delta_layer;

/* The sizes that all Gated DeltaNet layers share. They are 0 in a model without such layers. */
typedef struct {
    int64_t layers;
    int64_t key_heads, value_heads;
    int64_t key_dim, value_dim;
    int64_t kernel_size;  /* the length of the causal convolution */
    int64_t tiled;        /* whether value head v uses key head v % key_heads; otherwise neighbours share one */
    int64_t sigmoid_gate; /* whether the output gate uses the sigmoid instead of SiLU */
} delta_sizes;

/* A *mixer*, which combines several residual streams into a sublayer's input. See layers/hyper_connections.h. */
typedef struct {
    matrix down;       /* output features [stream, low rank], each of which reads only its own stream */
    matrix up;         /* output features [hidden_size / BLOCK, stream, BLOCK] */
    const float *norm; /* [stream, hidden_size] */
    /* [source stream, destination stream, hidden_size], premultiplied by `norm`; NULL in the mixer of the LM head */
    const float *inject;
} stream_mixer;

/* The weights of the n-gram embedding layer. See layers/ngram_embedding.h. */
typedef struct {
    matrix key, value;
    const float *key_norm, *query_norm, *convolution_norm; /* [stream, hidden_size] */
    const float *convolution;                              /* [kernel_size, stream, hidden_size], oldest first */
    int64_t layer;                                         /* the index of the decoder layer that it precedes */
    int64_t kernel_size, dilation;
} ngram_layer;

/* The weights that select which KV blocks a layer with block-sparse attention reads. See layers/indexer.h. */
typedef struct {
    matrix q, k;
    const float *q_norm, *k_norm;
    int64_t cache_index; /* this layer's index among the attention layers */
} indexer_weights;

/* The sizes that all indexers share. They are 0 in a model with dense attention. */
typedef struct {
    int64_t layers;
    int64_t heads, head_dim;
    int64_t block_positions; /* the number of positions in a KV block */
    int64_t selected_blocks; /* the number of complete KV blocks that a row attends to */
} sparse_sizes;

/* What is done to one KV head before it is rounded to int8. See attention/kv_transform.h. */
typedef struct {
    const float *channel_scales; /* [head_dim], equal within each RoPE pair, or NULL if the head has no transform */
    const float *centres;        /* [KV_SPLIT / BLOCK, head_dim], or NULL if the keys are not centred */
} kv_transform;

/* DFlash 2's convolutions before and after one sublayer. See layers/block_convolution.h. Other models have all 0. */
typedef struct {
    matrix projection; /* output features [2, kernel_size, hidden_size / group_size] */
    const float *base; /* [2, kernel_size, hidden_size], with the row's own weights first */
    int64_t kernel_size, group_size;
} block_convolution;

/* The weights and sizes of one decoder layer. Every `*_norm` is an RMSNorm weight, or NULL if the model has none there.
 * A layer without `k` reads the KV cache of an earlier layer. One with `k` but without `v` uses its keys as values. */
typedef struct {
    const float *input_norm;                              /* before attention */
    const float *ffn_norm;                                /* before the FFN */
    const float *q_norm, *k_norm, *v_norm;                /* applied to each head */
    const float *attention_output_norm, *ffn_output_norm; /* applied before the residual addition */
    /* The RoPE tables are [max_positions, rotary_dim]. Adjacent dimensions form a pair, whose first sine is negated. */
    const float *cosine, *sine;
    const float *sinks;          /* [heads]: the logits of the attention sinks, or NULL */
    const float *per_layer_norm; /* applied to the output of `per_layer_out` */
    matrix q, k, v, out;
    matrix gate, up, down;
    matrix per_layer_gate, per_layer_out; /* See layers/per_layer_inputs.h. */
    matrix attention_gate;                /* the projection for a sigmoid gate on attention's output */
    moe_weights experts;
    delta_layer delta;
    int64_t window; /* the sliding window including the query's position, or 0 for full attention */
    int64_t kv_heads;
    int64_t head_dim;
    int64_t rotary_dim;           /* the leading dimensions of a head that RoPE rotates, a multiple of BLOCK */
    int64_t kv_head_offset;       /* the number of KV heads that precede this layer's in a slot */
    int64_t kv_element_offset;    /* the sum of the head_dim of those heads */
    int64_t in_ring;              /* whether this layer's keys and values are in the cache's `rings` */
    int64_t bidirectional_images; /* whether the tokens of an image attend to each other in both directions */
    double query_scale;           /* a factor on the scores, in addition to 1 / sqrt(head_dim) */
    double output_scale;          /* a factor on the residual stream after this layer */
    stream_mixer attention_mixer, ffn_mixer; /* With several streams, these replace `input_norm` and `ffn_norm`. */
    indexer_weights indexer;
    const kv_transform *kv_transforms; /* [kv_heads], or NULL, as it must be unless the KV cache is int8 */
    /* The remaining fields are for block drafters. */
    int64_t non_causal;      /* whether the new rows of a request also attend to those after them */
    int64_t anchored_window; /* whether `window` counts the positions before the first new row, for all rows alike */
    block_convolution attention_convolution, ffn_convolution;
} decoder_layer;

/* A whole model, one rank's shard of it, or the consecutive layers of one pipeline stage. */
typedef struct {
    const decoder_layer *layers;
    const float *norm; /* the weight of the final RMSNorm */
    const float *per_layer_inputs_norm;
    const float *embedding_norm; /* applied to the embeddings of tokens and of images, or NULL */
    matrix embedding;            /* Output feature t holds the embedding of token t. */
    matrix lm_head;
    matrix per_layer_embedding, per_layer_projection; /* See layers/per_layer_inputs.h. */
    int64_t layer_count;
    int64_t hidden_size;
    int64_t heads; /* the number of query heads */
    int64_t vocab_size;
    /* The token of each logit, or NULL for the whole vocabulary. With it, `vocab_size` and the LM head's `out_features`
     * count only these tokens, which come in aligned runs of BLOCK. */
    const int32_t *logit_ids;
    int64_t max_positions;
    /* These are the sums of kv_heads, and of kv_heads * head_dim, over the layers that cache every position. */
    int64_t full_kv_heads, full_kv_elements;
    /* These are the same sums over the layers that cache a sliding window in a ring buffer. */
    int64_t ring_kv_heads, ring_kv_elements;
    int64_t gelu; /* whether the FFN is GeGLU instead of SwiGLU */
    int64_t expert_count;
    int64_t active_experts; /* the router's top-k */
    int64_t softmax_of_all; /* whether the router's softmax covers all experts instead of the top-k */
    int64_t clamped_silu;   /* whether `swiglu_limit` means DeepSeek's activation instead of gpt-oss's */
    double epsilon;         /* RMSNorm's epsilon */
    /* This is the epsilon of the layers' `attention_output_norm` and `ffn_output_norm`. */
    double output_norm_epsilon;
    double embedding_scale;
    double residual_scale; /* a factor on each sublayer's output before the residual addition */
    double logit_scale;
    double logit_cap;    /* the soft cap of the logits, or 0 for none */
    double swiglu_limit; /* the clamp on the experts' gate and up values, or 0 for none */
    delta_sizes delta;
    /* A multi-token prediction (MTP) head begins by projecting concat(norm(embedding), norm(hidden state)). */
    matrix mtp_projection;
    const float *mtp_embedding_norm, *mtp_hidden_norm;
    int64_t stream_count;    /* the number of hyper-connection streams, or 0 for the usual single residual stream */
    stream_mixer last_mixer; /* With several streams, this replaces `norm`. */
    ngram_layer ngrams;
    sparse_sizes sparse;
} network;

/* The KV cache and the recurrent states of all slots. attention/kv_cache.h draws the layouts. */
typedef struct kv_cache {
    char *keys, *values; /* [slot, layer, KV head, capacity * head_dim] */
    float *scales;       /* [slot, layer, KV head, keys or values, capacity] for int8, and otherwise NULL */
    int64_t slots;
    int64_t capacity;      /* the positions that a slot can hold, a multiple of BLOCK */
    int64_t element_bytes; /* 4 for fp32, 2 for fp16 or int16, and 1 for int8 */
    float *delta_states;   /* [slot, DeltaNet layer, value head, key_dim * value_dim] */
    float *delta_inputs;   /* [slot, position % delta_ring_rows, DeltaNet layer, the outputs of qkv, b and a] */
    int64_t delta_ring_rows;
    /* Sliding-window layers may use this second, shorter cache, which stores a position at position % capacity. */
    const struct kv_cache *rings;
    /* The indexers' keys are fp32 in an fp32 cache, and otherwise fp16. */
    char *raw_index_keys; /* [slot, layer, capacity, head_dim] */
    char *block_keys;     /* [slot, layer, capacity / block_positions, head_dim] */
    float *ngram_inputs;  /* [slot, position % ngram_ring_rows, stream, hidden_size] */
    int64_t ngram_ring_rows;
    int64_t is_int16; /* whether two-byte elements are int16 instead of fp16; never set with an indexer */
} kv_cache;

/* The new tokens of one request in a pass. They are consecutive rows of the batch, at consecutive positions. */
typedef struct {
    int64_t slot;
    int64_t start_position;
    int64_t first_row;
    int64_t row_count;
    /* The slot's recurrent state covers this many positions before and after the pass. It lags behind the sequence, so
     * that rejected draft tokens never enter it. */
    int64_t state_position_before, state_position_after;
} segment;

/* The tensor-parallel ranks that share a model. They exchange data as in ranks/all_gather.h or ranks/all_reduce.h. */
typedef struct {
    /* All-gather `parts` [size, bytes] in place, given this rank's part. A result other than 0 aborts the pass. */
    int (*gather)(void *context, void *parts, int64_t bytes);
    /* Start an all-gather without waiting. While any are posted, `gather` completes the oldest. This may be NULL. */
    int (*post)(void *context, void *parts, int64_t bytes);
    void *context;
    /* This is [3, size + 1]: each rank's first column in attention's output, the FFN and the residual stream. */
    const int64_t *bounds;
    uint64_t *routing_digest; /* a running hash of all selected experts, which must be equal on all ranks */
    int64_t rank, size;
    int64_t split_embedding; /* whether the embedding is sharded; another rank's token then has the id -1 */
    int64_t quant_bytes;     /* the size of a value in the all-reduce, 1 or 2, or 0 for the all-gather mode */
} rank_group;

/* The inputs that a pass needs besides token ids if one of its requests has images. */
typedef struct {
    const int64_t *image_ends; /* [rows]: the position after the image that the row belongs to, or 0 for text */
    const float *embeddings;   /* [rows, hidden_size]: the input embeddings of the image rows */
    /* With M-RoPE, these [rows, rotary_dim] replace the layers' RoPE tables. Otherwise they are NULL. */
    const float *cosine, *sine;
    /* These are the same for the first position of each row's KV block, if the model also has indexers. */
    const float *block_cosine, *block_sine;
} image_inputs;

/* A token tree at the end of a slot, which ends with the only segment of the pass. See attention/tree_mask.h. */
typedef struct {
    const int64_t *rotary_positions; /* [rows]: each token's position in the text that its branch forms */
    const uint8_t *is_visible;       /* [rows, length]: 1 for the row's own token and for its ancestors */
    int64_t start, length;           /* the tree's positions in the KV cache */
} tree_inputs;

/* The inputs and outputs of one forward pass. */
typedef struct {
    const int32_t *tokens;     /* [rows] */
    const segment *segments;   /* [segment_count] */
    const int32_t *tap_layers; /* [tap_count], ascending; see layers/taps.h for the numbers beyond the layers */
    uint16_t *taps;            /* output [rows, total width of the taps] in bf16 */
    const int32_t *logit_rows; /* [logit_count]: the rows that need logits */
    float *logits;             /* output [logit_count, vocab_size rounded up to BLOCK] */
    float *last_hidden;        /* output [logit_count, hidden_size]: the LM head's input, before any rotation */
    int32_t *argmax_tokens;    /* optional output [logit_count], with -1 where the top logit is not finite */
    void *scratch;
    int64_t scratch_bytes;
    int64_t rows, segment_count, tap_count, logit_count;
    const rank_group *group;       /* NULL without tensor parallelism */
    const float *mtp_hidden;       /* [rows, streams, hidden_size]: the hidden states that an MTP head continues from */
    const image_inputs *images;    /* NULL if all requests are text */
    const float *ngram_embeddings; /* [rows, ngrams.key.in_features] */
    float *streams;                /* optional output [logit_count, streams, hidden_size]: the last mixer's input */
    const tree_inputs *tree;       /* NULL unless a drafter runs a token tree */
    /* Pipeline stages hand each other the residual stream, as [rows, streams, hidden_size]. An input replaces the
     * embedding, and an output replaces the LM head. Both are NULL for a whole model. See layers/pipeline_ends.h. */
    const float *residual_input;
    float *residual_output;
} pass_args;

/* The target model's taps, from which a drafter fills its KV cache without running its layers. See layers/taps.h. */
typedef struct {
    matrix taps_to_hidden;
    const float *norm;    /* the RMSNorm weight for the projected taps */
    const uint16_t *taps; /* [rows, taps_to_hidden.in_features] in bf16 */
} tap_inputs;

/* Torch's OpenMP threads. Kernels that run between torch's operators borrow them, because two thread pools that spin on
 * the same cores starve each other. */
typedef struct {
    /* This is GOMP_parallel of torch's library. If it is NULL, dspark's own thread pool runs the work. */
    void (*gomp_parallel)(void (*work)(void *), void *context, unsigned threads, unsigned flags);
    int64_t threads;
} openmp_threads;

/* The arguments of a single matmul, y = x @ weight^T + addend. */
typedef struct {
    matrix weight;
    const float *x;      /* [rows, in_features] */
    const float *addend; /* shaped like y, or NULL */
    float *y;            /* [rows, out_features rounded up to BLOCK] */
    void *scratch;
    int64_t scratch_bytes;
    int64_t rows;
    const openmp_threads *openmp; /* NULL for dspark's own thread pool */
} matmul_args;

/* FP8 weights have one scale for each square of this side, or of the side BLOCK. */
#define FP8_LARGE_BLOCK 128

/* An FP8 or bf16 matrix [out_features, in_features] that is read straight from its mapped file, without packing. */
typedef struct {
    const uint8_t *data;
    const uint8_t *scales;        /* one E8M0 exponent for each square of FP8 weights */
    int64_t stride, scale_stride; /* the bytes from one row of `data`, or of `scales`, to the next */
    int64_t scale_block;          /* the side of those squares, or 0 for bf16 */
} row_major_matrix;

/* The arguments of y = x @ weight^T with a row-major matrix. */
typedef struct {
    row_major_matrix weight;
    int64_t out_features;
    int64_t in_features; /* a multiple of FP8_LARGE_BLOCK */
    const float *x;      /* [rows, in_features] */
    float *y;            /* [rows, out_features] */
    int64_t rows;
} row_major_matmul_args;

/* The experts `first` to `first + count - 1` of an MoE layer, concatenated as in `moe_weights`. */
typedef struct {
    matrix gate, up, down;
    int64_t first, count;
    double limit; /* the clamp of DeepSeek's SwiGLU */
} expert_shard;

/* The arguments of an MoE layer whose caller has done the routing: y = the weighted sum of the chosen experts at x. */
typedef struct {
    const float *x;        /* [rows, hidden_size] */
    const float *weights;  /* [rows, k] */
    const int64_t *chosen; /* [rows, k]: distinct experts for each row; those outside the shard add zero */
    float *y;              /* [rows, hidden_size] */
    void *scratch;
    int64_t scratch_bytes;
    int64_t rows, k;
} moe_args;

/* A linear layer of an encoder. Both of its sizes are multiples of BLOCK. */
typedef struct {
    const int16_t *panels;      /* [out_features / PANEL_COLUMNS, in_features / 2, PANEL_COLUMNS, 2] */
    const float *scales, *bias; /* [out_features]; a column's quants have a Euclidean norm of MAX_QUANT_NORM */
    int64_t out_features, in_features;
} int16_matrix;

typedef struct {
    const float *weight, *bias;
} layer_norm;

/* A layer of BERT. Each norm follows the addition of its sublayer's output. */
typedef struct {
    int16_matrix qkv; /* all queries, with the softmax's scale, then all keys, and then all values */
    int16_matrix out, up, down;
    layer_norm attention_norm, ffn_norm;
} encoder_layer;

/* An encoder, and the sequences of one pass. */
typedef struct {
    const encoder_layer *layers;
    layer_norm embedding_norm;
    int64_t layer_count, hidden_size, heads;
    double epsilon;
    float *states;             /* [rows, hidden_size]: the sum of the embeddings, and afterwards the output */
    const int64_t *first_rows; /* [sequence_count + 1]: where each sequence begins, and then the number of rows */
    int64_t sequence_count;
    int64_t first_tokens_only; /* whether only each sequence's first token is needed, as output row i for sequence i */
    void *scratch;
    int64_t scratch_bytes;
} encoder_args;

/* The instruction with which kernels multiply bytes. It decides the order and the sign of packed quants. */
enum dot_instruction {
    DOT_PMADDUBSW, /* x86 without VNNI, which plain C imitates */
    DOT_VPDPBUSD,  /* x86 with VNNI */
    DOT_SDOT,      /* NEON with dotprod */
    DOT_SMMLA      /* NEON with i8mm */
};

/* The kernels of one instruction set. A function that returns a size returns 0 on success. If its scratch memory is too
 * small, it computes nothing and returns the bytes that it needs. */
typedef struct {
    size_t (*forward)(const network *, const kv_cache *, const pass_args *, const tap_inputs *, int threads);
    size_t (*encode)(const encoder_args *, int threads);
    size_t (*matmul)(const matmul_args *, int threads);
    void (*dequantize_column)(const matrix *, int64_t column, float *out);
    void (*row_major_matmul)(const row_major_matmul_args *, const openmp_threads *);
    size_t (*sum_experts)(const expert_shard *, const moe_args *, const openmp_threads *);
    /* These tell matmul/pack.c which variant of the weight layouts the kernels read. */
    int panel_columns;
    enum dot_instruction dot_instruction;
} kernel_table;

/* The kernels of each instruction set, in the order of INSTRUCTIONS in step_library.py. */
extern const kernel_table *const kernel_tables[];

#endif
