/* Exports the functions of scalar_math.h, and the plain backend's `fmadd`, over arrays. */
#include "step/scalar_math.h"
#include "step/simd/simd.h"

#define OVER_ARRAY(function, type)                                                                                     \
    void each_##function(type *values, int count)                                                                      \
    {                                                                                                                  \
        for (int i = 0; i < count; i++)                                                                                \
            values[i] = function(values[i]);                                                                           \
    }
OVER_ARRAY(portable_exp, double)
OVER_ARRAY(portable_log, double)
OVER_ARRAY(portable_log1pf, float)

/* `values` is [3, count], and the results replace its last row. */
void each_fmadd(float *values, int count)
{
    for (int i = 0; i < count; i += LANES)
        store(values + 2 * count + i, fmadd(load(values + i), load(values + count + i), load(values + 2 * count + i)));
}
