// What all kernels compute with: vectors, exp and log.
//
// Every processor and every compiler gives the same bits: products are added with fused multiply-adds, and sums along a
// vector have 16 parts, which are added up in a fixed order.
#pragma once
#include <stdint.h>

typedef int64_t i64;

// LANES: floats in a vector. SUMS: vectors that can stay in registers, such as those of TALL outputs and WIDE vectors.
// bits: one for each lane of a comparison, the first lowest.
#if defined(__AVX512F__)
#include <immintrin.h>
enum { LANES = 16, TALL = 12, WIDE = 2, SUMS = 24 };
typedef float V __attribute__((vector_size(64)));
typedef int32_t M __attribute__((vector_size(64)));
static inline V all(float a) { return (V)_mm512_set1_ps(a); }
static inline V fma(V a, V b, V c) { return (V)_mm512_fmadd_ps((__m512)a, (__m512)b, (__m512)c); }
static inline V sqrt(V a) { return (V)_mm512_sqrt_ps((__m512)a); }
static inline int bits(M m) { return _mm512_test_epi32_mask((__m512i)m, (__m512i)m); }
#elif defined(__AVX2__) && defined(__FMA__)
#include <immintrin.h>
enum { LANES = 8, TALL = 6, WIDE = 2, SUMS = 12 };
typedef float V __attribute__((vector_size(32)));
typedef int32_t M __attribute__((vector_size(32)));
static inline V all(float a) { return (V)_mm256_set1_ps(a); }
static inline V fma(V a, V b, V c) { return (V)_mm256_fmadd_ps((__m256)a, (__m256)b, (__m256)c); }
static inline V sqrt(V a) { return (V)_mm256_sqrt_ps((__m256)a); }
static inline int bits(M m) { return _mm256_movemask_ps((__m256)m); }
#elif defined(__aarch64__)
#include <arm_neon.h>
enum { LANES = 4, TALL = 6, WIDE = 4, SUMS = 24 };
typedef float V __attribute__((vector_size(16)));
typedef int32_t M __attribute__((vector_size(16)));
static inline V all(float a) { return (V)vdupq_n_f32(a); }
static inline V fma(V a, V b, V c) { return (V)vfmaq_f32((float32x4_t)c, (float32x4_t)a, (float32x4_t)b); }
static inline V sqrt(V a) { return (V)vsqrtq_f32((float32x4_t)a); }
static inline int bits(M m) { return vaddvq_s32((int32x4_t)(m & M{1, 2, 4, 8})); }
#else
#error "these kernels need AVX-512, AVX2 with FMA, or 64-bit ARM"
#endif

#if defined(__aarch64__)
static inline void relax() { __asm__ volatile("yield"); }
#else
static inline void relax() { _mm_pause(); }  // in a loop that waits for another thread
#endif

#define UNROLL _Pragma("GCC unroll 16")
#define INLINE inline __attribute__((always_inline))
#define OUT_OF_LINE __attribute__((noinline))  // a copy at every call would be no faster, and slow to compile

static inline V load(const float *from) { V v; __builtin_memcpy(&v, from, sizeof v); return v; }
static inline void save(float *to, V v) { __builtin_memcpy(to, &v, sizeof v); }
static inline V load(const float *from, i64 count) {  // fewer numbers than a vector has, or all
  if (count >= LANES) return load(from);
  V v = {};
  for (i64 i = 0; i < count; i++) v[i] = from[i];
  return v;
}
static inline void save(float *to, V v, i64 count) {
  if (count >= LANES) return save(to, v);
  for (i64 i = 0; i < count; i++) to[i] = v[i];
}
// Move a pointer so that the compiler cannot follow it. In an unrolled loop, GCC would keep each address on the stack.
static INLINE void advance(const float *&pointer, i64 floats) {
  pointer += floats;
  __asm__("" : "+r"(pointer));
}
static inline i64 smaller(i64 a, i64 b) { return a < b ? a : b; }
static inline i64 larger(i64 a, i64 b) { return a > b ? a : b; }
static inline i64 pieces(i64 whole, i64 piece) { return (whole + piece - 1) / piece; }

// Lane i of the result is lane Choice::of(i) of a, or that minus LANES of b.
template <class Choice, int... I> static INLINE V shuffle(V a, V b) {
  if constexpr (sizeof...(I) < LANES) return shuffle<Choice, I..., sizeof...(I)>(a, b);
#if defined(__clang__)
  else return __builtin_shufflevector(a, b, Choice::of(I)...);
#else
  else return __builtin_shuffle(a, b, M{Choice::of(I)...});
#endif
}
template <int A, int B> struct InTurns { static constexpr int of(int i) { return i / 2 + (i % 2 ? LANES + B : A); } };
template <int A, int B> struct EveryOther {
  static constexpr int of(int i) { return 2 * i + (i < LANES / 2 ? A : B); }
};

template <int FIRST> struct InFours {  // in each four lanes: two numbers of a and two of b, in turns
  static constexpr int of(int i) { return i / 4 * 4 + FIRST + i % 4 / 2 + i % 2 * LANES; }
};
template <int FIRST> struct ByFours {  // four numbers of a, then four of b, and so on
  static constexpr int of(int i) { return FIRST + i / 8 * 4 + i % 4 + i / 4 % 2 * LANES; }
};

// Of LANES rows. It first transposes squares of four numbers, because it is cheap to move a number among these.
static INLINE void transpose(V *rows) {
  UNROLL for (V *four = rows; four < rows + LANES; four += 4)
    UNROLL for (int round = 0; round < 2; round++) {
      const V a = four[0], b = four[1], c = four[2], d = four[3];
      four[0] = shuffle<InFours<0>>(a, c), four[1] = shuffle<InFours<2>>(a, c);
      four[2] = shuffle<InFours<0>>(b, d), four[3] = shuffle<InFours<2>>(b, d);
    }
  UNROLL for (int width = 4; width < LANES; width *= 2) {
    V next[LANES];
    UNROLL for (int i = 0; i < LANES / 2; i++) {
      next[i / 4 * 8 + i % 4] = shuffle<ByFours<0>>(rows[i], rows[i + LANES / 2]);
      next[i / 4 * 8 + i % 4 + 4] = shuffle<ByFours<LANES / 2>>(rows[i], rows[i + LANES / 2]);
    }
    UNROLL for (int i = 0; i < LANES; i++) rows[i] = next[i];
  }
}

// Transpose [LANES, N] to [N, LANES], for an odd N. Each perfect shuffle of all numbers moves one bit of their index.
template <int N> static INLINE void deinterleave(V *v) {
  UNROLL for (int width = 1; width < LANES; width *= 2) {
    V next[N];
    UNROLL for (int i = 0; i < N; i++) {
      const V a = v[i / 2], b = v[(i + N) / 2];
      next[i] = i % 2 ? shuffle<InTurns<LANES / 2, 0>>(a, b) : shuffle<InTurns<0, LANES / 2>>(a, b);
    }
    UNROLL for (int i = 0; i < N; i++) v[i] = next[i];
  }
}

template <int N> static INLINE void interleave(V *v) {  // the inverse
  UNROLL for (int width = 1; width < LANES; width *= 2) {
    V next[N];
    UNROLL for (int i = 0; i < N; i++) {
      const V a = v[2 * i % N], b = v[(2 * i + 1) % N];
      if (i == N / 2) next[i] = shuffle<EveryOther<0, 1>>(a, b);
      else next[i] = i < N / 2 ? shuffle<EveryOther<0, 0>>(a, b) : shuffle<EveryOther<1, 1>>(a, b);
    }
    UNROLL for (int i = 0; i < N; i++) v[i] = next[i];
  }
}

static inline float total(float *parts) {  // of 16 numbers
  UNROLL for (int half = 8; half; half /= 2)
    UNROLL for (int i = 0; i < half; i++) parts[i] += parts[i + half];
  return parts[0];
}

static void clear(float *x, i64 size) {
  for (i64 i = 0; i < size; i += LANES) save(x + i, V{});
}

// ---- exp and log use the polynomials of Cephes (S. L. Moshier), with relative errors of at most 1e-7

static inline V exp(V x) {  // of numbers up to 0
  const float factors[] = {1.3981999507e-3f, 8.3334519073e-3f, 4.1665795894e-2f, 1.6666665459e-1f,
                           5.0000001201e-1f, 1,                1};
  x = x < -87.0f ? all(-87.0f) : x;
  const V rounded = fma(x, all(1.44269504f), all(12582912.0f)), twos = rounded - 12582912.0f;
  const V rest = fma(twos, all(2.12194440e-4f), fma(twos, all(-0.693359375f), x));
  V sum = all(1.9875691500e-4f);
  UNROLL for (float factor : factors) sum = fma(sum, rest, all(factor));
  return sum * (V)(((M)rounded - 0x4B400000 + 127) << 23);
}

static inline V log(V x) {  // of numbers from 1
  const float factors[] = {-1.1514610310e-1f, 1.1676998740e-1f,  -1.2420140846e-1f, 1.4249322787e-1f, -1.6668057665e-1f,
                           2.0000714765e-1f,  -2.4999993993e-1f, 3.3333331174e-1f,  -0.5f};
  const M bits = (M)x - 0x3F3504F3;  // so that the mantissa is from 0.707 to 1.414
  const V twos = __builtin_convertvector(bits >> 23, V), rest = (V)((bits & 0x7FFFFF) + 0x3F3504F3) - 1.0f;
  V sum = all(7.0376836292e-2f);
  UNROLL for (float factor : factors) sum = fma(sum, rest, all(factor));
  return fma(twos, all(0.693147181f), fma(sum * rest, rest, rest)) + (x - x);  // NaN for NaN and infinity
}
