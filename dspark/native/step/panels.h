/* How panels lie in memory. A panel has the output columns of two vectors; within it, blocks of inputs follow each
 * other.
 *
 * Everything in a panel is an array over its columns, so a vector's lane belongs to one column and no sum crosses
 * lanes. A block has its scales, then the low 4 or 8 bits of its codes, then the high 1 or 2, in words of 32 bits. K
 * formats have scales of the scales before every eighth block.
 *
 * One instruction multiplies a *group* of neighbouring inputs and adds the products: four bytes in a narrow matrix, two
 * 16-bit numbers in a wide one. Each byte or half of a word holds that member of as many groups as fit, lowest bits
 * first, so a shift and a mask give a group. Floats lie input by input; bf16 in groups of two.
 *
 * Sizes are bytes per column.
 */
#ifndef DSPARK_PANELS_H
#define DSPARK_PANELS_H

#include "step.h"

#define SUPER 256

INLINE int is_float(int64_t F) { return F <= FORMAT_BF16; }
INLINE int has_minimum(int64_t F) { return F != FORMAT_Q8 && F != FORMAT_Q40 && F != FORMAT_Q6K; }
/* The code of a zero, where there is no minimum. */
INLINE int centre(int64_t F) { return F == FORMAT_Q40 ? 8 : F == FORMAT_Q6K ? 32 : 0; }
INLINE int low_bits(int64_t F) { return F == FORMAT_Q8 ? 8 : 4; }
INLINE int high_bits(int64_t F) { return F == FORMAT_Q5 || F == FORMAT_Q5K ? 1 : F == FORMAT_Q6K ? 2 : 0; }
INLINE int scale_bytes(int64_t F) { return F == FORMAT_Q4 || F == FORMAT_Q5 ? 4 : 2; }
INLINE int super_bytes(int64_t F) { return F == FORMAT_Q4K || F == FORMAT_Q5K ? 4 : F == FORMAT_Q6K ? 2 : 0; }
INLINE int block_bytes(int64_t F) { return scale_bytes(F) + (low_bits(F) + high_bits(F)) * BLOCK / 8; }
INLINE int group_size(int narrow) { return narrow ? 4 : 2; }

INLINE int64_t column_bytes(int64_t F, int64_t inputs)
{
    if (is_float(F))
        return (F == FORMAT_F32 ? 4 : 2) * inputs;
    return inputs / BLOCK * block_bytes(F) + inputs / SUPER * super_bytes(F);
}

#endif
