// What the kernels for transformers do with the numbers of a token: sums, maxima and activation functions.
#pragma once
#include "vectors.h"

static inline i64 padded(i64 count) { return (count + 15) / 16 * 16; }

static inline M below(i64 count) {  // the first lanes
  static const int32_t numbers[16] = {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15};
  M lanes;
  __builtin_memcpy(&lanes, numbers, sizeof lanes);
  return lanes < (int32_t)count;
}

template <class Term>
static inline float sum_of(i64 count, Term term) {  // term(i): the vector from place i on
  V sums[16 / LANES] = {};
  i64 i = 0;
  for (; i + 16 <= count; i += 16) UNROLL for (int n = 0; n < 16 / LANES; n++) sums[n] += term(i + n * LANES);
  float parts[16];
  UNROLL for (int n = 0; n < 16 / LANES; n++, i += LANES)
    save(parts + n * LANES, i < count ? sums[n] + (below(count - i) ? term(i) : V{}) : sums[n]);
  return total(parts);
}

static inline float maximum(const float *z, i64 count) {
  V tops = all(z[0]);
  for (i64 i = 0; i < count; i += LANES) tops = (below(count - i) & (load(z + i) > tops)) ? load(z + i) : tops;
  float top = z[0];
  for (int lane = 0; lane < LANES; lane++) top = tops[lane] > top ? tops[lane] : top;
  return top;
}

// Of numbers up to 0. Tiny results are 0, because their products would be denormal numbers, which are slow.
static inline V decay(V x) { return x < -50.0f ? V{} : exp(x); }

struct Activated { V value, derivative; };

static INLINE Activated relu(V x) { return {x < 0.0f ? V{} : x, x > 0.0f ? all(1) : V{}}; }  // NaN stays NaN

// The normal distribution is that of Abramowitz & Stegun (1964), formula 26.2.17, with an error below 7.5e-8.
static INLINE Activated gelu(V x) {
  const V density = decay(x * x * -0.5f) * 0.39894228f;
  const V t = 1.0f / fma(x < 0.0f ? -x : x, all(0.2316419f), all(1));
  const V high = fma(fma(all(1.330274429f), t, all(-1.821255978f)), t, all(1.781477937f));
  const V tail = density * t * fma(fma(high, t, all(-0.356563782f)), t, all(0.319381530f));
  const V share = x < 0.0f ? tail : 1.0f - tail;
  return {x * share, fma(x, density, share)};
}

static INLINE Activated tanh_gelu(V x) {  // (1 + tanh u) / 2 is the logistic function of 2 u
  const V square = x * x, inner = x * fma(square, all(0.071354816f), all(1.595769122f));
  const V small = decay(x < 0.0f ? inner : -inner), large = 1.0f / (1.0f + small);
  const V share = x < 0.0f ? small * large : large;
  return {x * share, fma(x * small * large * large, fma(square, all(0.214064449f), all(1.595769122f)), share)};
}

static INLINE Activated silu(V x) {
  const V small = decay(x < 0.0f ? x : -x), large = 1.0f / (1.0f + small);
  const V share = x < 0.0f ? small * large : large;
  return {x * share, fma(x * small, large * large, share)};
}
