// Vectors of words, of 16-bit numbers and of bytes, for eden.
#pragma once
#include "vectors.h"

namespace {

const uint32_t SIGN = 0x80000000;

typedef uint32_t Words __attribute__((vector_size(sizeof(V))));
typedef int16_t Pairs __attribute__((vector_size(sizeof(V))));  // two vectors of small numbers: a pair in each lane
typedef uint8_t ManyBytes __attribute__((vector_size(sizeof(V))));
typedef uint8_t FewBytes __attribute__((vector_size(16)));

#define EACH(v, COUNT) _Pragma("GCC unroll 32") for (int v = 0; v < COUNT; v++)
#define INLINED __attribute__((always_inline))  // for lambdas

template <class T> INLINE T read(const void *from) {
  T value;
  __builtin_memcpy(&value, from, sizeof value);
  return value;
}
template <class T> INLINE void write(void *to, T value) { __builtin_memcpy(to, &value, sizeof value); }
template <class T> INLINE T least(T a, T b) { return a < b ? a : b; }
template <class T> INLINE T most(T a, T b) { return a > b ? a : b; }
INLINE V magnitudes(V x) { return (V)((Words)x & ~SIGN); }

INLINE Words lane_numbers() {
  static const uint32_t numbers[] = {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15};
  return read<Words>(numbers);
}

template <int DISTANCE> struct Partner {
  static constexpr int of(int i) { return i ^ DISTANCE; }
};
template <int DISTANCE, class T> INLINE T partners(T x) { return (T)shuffle<Partner<DISTANCE>>((V)x, (V)x); }

template <int DISTANCE = LANES / 2, class T> INLINE T sum_of_lanes(T x) {  // by halves, in all lanes
  if constexpr (DISTANCE > 0) return sum_of_lanes<DISTANCE / 2>(x + partners<DISTANCE>(x));
  return x;
}

template <int DISTANCE = LANES / 2> INLINE Pairs most_of_lanes(Pairs x) {
  if constexpr (DISTANCE > 0) return most_of_lanes<DISTANCE / 2>(most(x, partners<DISTANCE>(x)));
  return x;
}

INLINE void fetch(const float *numbers, int count) {  // the processor alone does not look far enough ahead
  UNROLL for (int i = 0; i < count; i += 16) __builtin_prefetch(numbers + i);
}

// ---- what compilers do not find by themselves
//
// load_words, save_words   words of 1, 2 or 4 BYTES
// upper_halves             the upper halves of the lanes of a and b
// swapped                  the two numbers of each pair in the other order
// negated                  x, with the other sign where that bit of `signs` is set
// rounded_product          x · factor ÷ 2¹⁵
// unless_zero              x, but 0 where `levels` is 0
// looked_up                entry `index % 4` of a table that repeats four entries
// minus                    a - b, but at least 0

template <class Bytes> INLINE Bytes minus(Bytes a, Bytes b) { return most(a, b) - b; }

#if defined(__AVX512F__)
template <int BYTES> INLINE Words load_words(const uint8_t *from) {
  if (BYTES == 1) return (Words)_mm512_cvtepu8_epi32(read<__m128i>(from));
  return BYTES == 2 ? (Words)_mm512_cvtepu16_epi32(read<__m256i>(from)) : read<Words>(from);
}
template <int BYTES> INLINE void save_words(uint8_t *to, Words words) {
  if (BYTES == 1) return write(to, _mm512_cvtepi32_epi8((__m512i)words));
  BYTES == 2 ? write(to, _mm512_cvtepi32_epi16((__m512i)words)) : write(to, words);
}
INLINE Pairs upper_halves(V a, V b) {
  return (Pairs)_mm512_mask_blend_epi16(0xAAAAAAAA, (__m512i)((Words)a >> 16), (__m512i)b);
}
INLINE Pairs swapped(Pairs x) { return (Pairs)((Words)x << 16 | (Words)x >> 16); }
INLINE Pairs negated(Pairs x, Pairs signs, int bit) {
  const __mmask32 is_set = _mm512_test_epi16_mask((__m512i)signs, _mm512_set1_epi16(1 << bit));
  return (Pairs)_mm512_mask_sub_epi16((__m512i)x, is_set, __m512i{}, (__m512i)x);
}
INLINE Pairs rounded_product(Pairs x, int16_t factor) {
  return (Pairs)_mm512_mulhrs_epi16((__m512i)x, _mm512_set1_epi16(factor));
}
INLINE Words unless_zero(Words x, Words levels) { return levels != 0 ? x : Words{}; }
INLINE Words looked_up(Words table, Words index) { return (Words)_mm512_permutevar_ps((__m512)table, (__m512i)index); }
INLINE ManyBytes minus(ManyBytes a, ManyBytes b) { return (ManyBytes)_mm512_subs_epu8((__m512i)a, (__m512i)b); }
#elif defined(__AVX2__)
template <int BYTES> INLINE Words load_words(const uint8_t *from) {
  if (BYTES == 1) return (Words)_mm256_cvtepu8_epi32(_mm_loadl_epi64((const __m128i *)from));
  return BYTES == 2 ? (Words)_mm256_cvtepu16_epi32(read<__m128i>(from)) : read<Words>(from);
}
template <int BYTES> INLINE void save_words(uint8_t *to, Words words) {
  const __m128i low = _mm256_castsi256_si128((__m256i)words), high = _mm256_extracti128_si256((__m256i)words, 1);
  const __m128i shorts = _mm_packus_epi32(low, high);
  if (BYTES == 1) return write(to, _mm_packus_epi16(shorts, shorts)[0]);
  BYTES == 2 ? write(to, shorts) : write(to, words);
}
INLINE Pairs upper_halves(V a, V b) { return (Pairs)_mm256_blend_epi16((__m256i)((Words)a >> 16), (__m256i)b, 0xAA); }
INLINE Pairs swapped(Pairs x) {
  return (Pairs)_mm256_shuffle_epi8((__m256i)x, (__m256i)(lane_numbers() * 0x04040404 + 0x01000302));
}
INLINE Pairs negated(Pairs x, Pairs signs, int bit) {
  return (Pairs)_mm256_sign_epi16((__m256i)x, (__m256i)((signs | 1) << (15 - bit)));
}
INLINE Pairs rounded_product(Pairs x, int16_t factor) {
  return (Pairs)_mm256_mulhrs_epi16((__m256i)x, _mm256_set1_epi16(factor));
}
INLINE Words unless_zero(Words x, Words levels) { return (Words)_mm256_sign_epi32((__m256i)x, (__m256i)levels); }
INLINE Words looked_up(Words table, Words index) { return (Words)_mm256_permutevar_ps((__m256)table, (__m256i)index); }
INLINE ManyBytes minus(ManyBytes a, ManyBytes b) { return (ManyBytes)_mm256_subs_epu8((__m256i)a, (__m256i)b); }
#else
template <int BYTES> INLINE Words load_words(const uint8_t *from) {
  if (BYTES == 1) return Words{from[0], from[1], from[2], from[3]};
  return BYTES == 2 ? (Words)vmovl_u16(read<uint16x4_t>(from)) : read<Words>(from);
}
template <int BYTES> INLINE void save_words(uint8_t *to, Words words) {
  EACH(lane, LANES) {
    const uint32_t word = words[lane];
    __builtin_memcpy(to + lane * BYTES, &word, BYTES);
  }
}
INLINE Pairs upper_halves(V a, V b) { return (Pairs)vtrn2q_s16((int16x8_t)a, (int16x8_t)b); }
INLINE Pairs swapped(Pairs x) { return (Pairs)vrev32q_s16((int16x8_t)x); }
INLINE Pairs negated(Pairs x, Pairs signs, int bit) { return (signs & int16_t(1 << bit)) != 0 ? -x : x; }
INLINE Pairs rounded_product(Pairs x, int16_t factor) { return (Pairs)vqrdmulhq_n_s16((int16x8_t)x, factor); }
INLINE Words unless_zero(Words x, Words levels) { return levels != 0 ? x : Words{}; }
INLINE Words looked_up(Words table, Words index) {
  return (Words)vqtbl1q_u8((uint8x16_t)table, (uint8x16_t)(index % 4 * 0x04040404 + 0x03020100));
}
#endif

}  // namespace
