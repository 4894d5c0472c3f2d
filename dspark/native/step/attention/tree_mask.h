/* The attention mask of a token tree, with which a drafter continues one text in several ways at once.
 *
 * The tree's tokens are stored one after the other in the text's KV cache. The kernels compute a query's scores for all
 * earlier positions as usual, and then mask those that belong to other branches.
 */
#ifndef DSPARK_STEP_ATTENTION_TREE_MASK_H
#define DSPARK_STEP_ATTENTION_TREE_MASK_H

#include "../common.h"
#include "../step.h"

/* This is finite, because a sliding window can leave a query only masked positions in a split, and the softmax of
 * nothing but -INFINITY is NaN. Such a split gets no weight when it is merged. */
#define MASKED_SCORE -1e30f

/* The masks of a batch of queries. */
typedef struct {
    const tree_inputs *tree; /* NULL in an ordinary pass */
    const int64_t *rows;     /* each query's row in the pass */
} tree_mask;

/* Mask the tree's tokens, except for the query's own token and its ancestors. `scores` begins at position `base`. */
INLINE void apply_tree_mask(tree_mask mask, int query, range visible, int64_t base, float *scores)
{
    const tree_inputs *tree = mask.tree;
    if (!tree)
        return;
    const uint8_t *is_visible = tree->is_visible + mask.rows[query] * tree->length;
    for (int64_t position = max_i64(visible.begin, tree->start); position < visible.end; position++)
        if (!is_visible[position - tree->start])
            scores[position - base] = MASKED_SCORE;
}

#endif
