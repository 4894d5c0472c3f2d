/* What simd.h asks for, in the compiler's own vectors of four lanes. */
typedef int8_t bytes __attribute__((vector_size(LANES)));

#define PLAIN_VECTORS
#define KEEP(v) (void)(v)

INLINE float sum_of(floats v) { return (v[0] + v[2]) + (v[1] + v[3]); }
#define LARGER(a, b) ((a) > (b) ? (a) : (b))
INLINE float largest_of(floats v) { return LARGER(LARGER(v[0], v[2]), LARGER(v[1], v[3])); }
INLINE int32_t largest_int(ints v) { return LARGER(LARGER(v[0], v[2]), LARGER(v[1], v[3])); }
INLINE ints larger_ints(ints a, ints b)
{
    const ints m = a > b;
    return (a & m) | (b & ~m);
}
INLINE floats from_bytes(const void *from)
{
    bytes b;
    memcpy(&b, from, sizeof b);
    return __builtin_convertvector(b, floats);
}
INLINE ints bytes_as_ints(const void *from)
{
    const uint8_t *b = from;
    return (ints){b[0], b[1], b[2], b[3]};
}
INLINE void to_shorts(void *to, ints v)
{
    const halves out = __builtin_convertvector(v, halves);
    memcpy(to, &out, sizeof out);
}
INLINE void to_bytes(void *to, ints v)
{
    const bytes out = __builtin_convertvector(v, bytes);
    memcpy(to, &out, sizeof out);
}
INLINE floats fused(floats a, floats b, floats c) { return a * b + c; }
INLINE floats larger(floats a, floats b)
{
    const ints m = a > b;
    return (floats)(((ints)a & m) | ((ints)b & ~m));
}
INLINE floats from_half(const void *from)
{
    const ints v = widened(from), magnitude = (v & 0x7fff) << 13;
    /* Exponents move by 112; a product does it for subnormal halves too, and infinities get theirs back. */
    const ints special = magnitude >= (0x7c00 << 13);
    const ints scaled = (ints)((floats)magnitude * 0x1p112f);
    return (floats)((scaled & ~special) | ((magnitude | 0x7f800000) & special) | (v & 0x8000) << 16);
}
INLINE shorts bytes_as_shorts(const void *from)
{
    int8_t __attribute__((vector_size(2 * LANES))) b;
    memcpy(&b, from, sizeof b);
    return __builtin_convertvector(b, shorts);
}
INLINE ints first_longs(ints a, ints b) { return (ints){a[0], a[1], b[0], b[1]}; }
INLINE ints second_longs(ints a, ints b) { return (ints){a[2], a[3], b[2], b[3]}; }
INLINE floats from_bf16(const void *from) { return (floats)(widened(from) << 16); }
/* Not inlined: it is long, and products have hundreds of them. */
static __attribute__((noinline)) ints look_up(ints table, ints places)
{
    uint8_t values[129], found[sizeof places];
    memcpy(values, &table, sizeof table);
    values[128] = 0;
    memcpy(found, &places, sizeof found);
    UNROLLED for (unsigned i = 0; i < sizeof found; i++)
        found[i] = values[found[i]];
    return (ints)load(found);
}
INLINE void to_half(void *to, floats v)
{
    const ints sign = (ints)v & (int32_t)0x80000000;
    const ints magnitude = (ints)v ^ sign;
    const ints special = magnitude >= 0x7f800000, nan = magnitude > 0x7f800000;
    /* The ulp of the half that results, times 1.5 * 2^23, rounds by addition: to nearest, ties to even. */
    ints exponent = magnitude & 0x7f800000 & (magnitude < (143 << 23)); /* larger ones are infinite with any ulp */
    const ints tiny = exponent < (113 << 23);
    exponent = (exponent & ~tiny) | ((113 << 23) & tiny);
    const floats shift = (floats)(exponent + (13 << 23)) * 1.5f;
    const floats rounded = ((floats)magnitude + shift) - shift;
    ints h = (ints)(rounded * 0x1p-112f) >> 13;
    const ints over = h > 0x7c00;
    h = (h & ~over) | (0x7c00 & over);
    h = (h & ~special) | (0x7c00 & special) | (0x0200 & nan);
    to_shorts(to, h | sign >> 16);
}

#define UNSIGNED_WEIGHTS
#define SHORT_SUMS
INLINE ints add_pairs(ints total, ints w, ints x)
{
    const ints low = (w << 16 >> 16) * (x << 16 >> 16);
    const ints high = (w >> 16) * (x >> 16);
    return (ints)((unsigned_ints)total + (unsigned_ints)low + (unsigned_ints)high);
}
INLINE ints add_bytes(ints total, ints w, ints x)
{
    const signed_shorts a = (signed_shorts)w, b = (signed_shorts)x;
    return (ints)((shorts)total + (shorts)((a & 255) * (b << 8 >> 8)) + ((shorts)a >> 8) * (shorts)(b >> 8));
}
INLINE ints finish_bytes(ints total) { return (total << 16 >> 16) + (total >> 16); }
