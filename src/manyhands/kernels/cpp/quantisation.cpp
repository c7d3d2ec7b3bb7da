// The compressions int8 and e3m0 with error feedback, in one pass through memory.
//
// The results have the same bits as those of `updates/quantisation.py`, so no division becomes a product here.
#include "vectors.h"

namespace {

enum Format : i64 { INT8, E3M0 };  // as in exchange.py
enum { BLOCK = 2 * LANES };        // numbers that are coded together; a bucket consists of whole blocks
constexpr int32_t MAGNITUDE = 0x7FFFFFFF;

typedef uint32_t Words __attribute__((vector_size(sizeof(V))));
typedef uint64_t Pairs __attribute__((vector_size(sizeof(V))));

// load_bytes extends the sign of each byte, and save_bytes takes the lowest byte of each lane.
#if defined(__AVX2__) && !defined(__AVX512F__)  // GCC would convert lane by lane
INLINE M load_bytes(const uint8_t *from) { return (M)_mm256_cvtepi8_epi32(_mm_loadl_epi64((const __m128i *)from)); }
INLINE void save_bytes(uint8_t *to, M m) {
  const __m256i fours = _mm256_shuffle_epi8((__m256i)m, _mm256_set1_epi32(0x0C080400));
  const __m128i first = _mm256_castsi256_si128(fours), second = _mm256_extracti128_si256(fours, 1);
  _mm_storel_epi64((__m128i *)to, _mm_unpacklo_epi32(first, second));
}
#elif defined(__AVX512F__)
INLINE M load_bytes(const uint8_t *from) { return (M)_mm512_cvtepi8_epi32(_mm_loadu_si128((const __m128i *)from)); }
INLINE void save_bytes(uint8_t *to, M m) { _mm_storeu_si128((__m128i *)to, _mm512_cvtepi32_epi8((__m512i)m)); }
#else
typedef int8_t Bytes __attribute__((vector_size(LANES)));
INLINE M load_bytes(const uint8_t *from) {
  Bytes bytes;
  __builtin_memcpy(&bytes, from, sizeof bytes);
  return __builtin_convertvector(bytes, M);
}
INLINE void save_bytes(uint8_t *to, M m) {
  const Bytes bytes = __builtin_convertvector(m, Bytes);
  __builtin_memcpy(to, &bytes, sizeof bytes);
}
#endif

INLINE V as_floats(M m) { return __builtin_convertvector(m, V); }
INLINE M truncated(V v) { return __builtin_convertvector(v, M); }
INLINE M at_least(M m, M least) { return m > least ? m : least; }
INLINE M at_most(M m, M most) { return m < most ? m : most; }

// ---- the formats. A ratio is a number divided by its bucket's scale, and a code stands for a multiple of that scale.

struct Int8 {
  static constexpr bool ROUNDS_AT_RANDOM = true;
  static constexpr float LARGEST = 127;
  static i64 bytes(i64 numbers) { return numbers; }

  static INLINE M code(V ratio, V uniform) {
    M lower = truncated(ratio);
    lower += as_floats(lower) > ratio;  // true is -1
    return at_most(at_least(lower - (ratio - as_floats(lower) > uniform), M{} - 127), M{} + 127);
  }
  static INLINE V multiple(M code) { return as_floats(code); }
  static INLINE void pack(uint8_t *to, const M *codes) { save_bytes(to, codes[0]), save_bytes(to + LANES, codes[1]); }
  static INLINE void unpack(const uint8_t *from, M *codes) {
    codes[0] = load_bytes(from), codes[1] = load_bytes(from + LANES);
  }
};

struct E3m0 {
  static constexpr bool ROUNDS_AT_RANDOM = false;
  static constexpr float LARGEST = 1;
  static i64 bytes(i64 numbers) { return (numbers + 7) >> 3 << 2; }

  static INLINE M code(V ratio, V) {
    const M share = (M)ratio & MAGNITUDE;
    const M exponent = ((share + (1 << 22)) >> 23) - 120;  // a mantissa from 1.5 on rounds up
    return (at_least(exponent, M{} + 1) & ((V)share >= 0x1p-7f)) | ((M)ratio >> 31 & 8);
  }
  static INLINE V multiple(M code) {
    const Words tiny = (Words)((M)((Words)code << 28) >> 5) & 0x83800000;  // a float with this sign and exponent
    return fma((V)tiny, all(0x1p120f), V{});                               // the sum turns -0 into 0
  }
  static INLINE void pack(uint8_t *to, const M *codes) {
    const Pairs first = (Pairs)codes[0], second = (Pairs)codes[1];
    save_bytes(to, (M)shuffle<EveryOther<0, 0>>((V)(first | first >> 28), (V)(second | second >> 28)));
  }
  static INLINE void unpack(const uint8_t *from, M *codes) {  // `multiple` ignores the higher bits
    const M lower = load_bytes(from), upper = lower >> 4;
    codes[0] = (M)shuffle<InTurns<0, 0>>((V)lower, (V)upper);
    codes[1] = (M)shuffle<InTurns<LANES / 2, LANES / 2>>((V)lower, (V)upper);
  }
};

struct Chunk {  // as in exchange.py
  i64 format, bucket;
  i64 size;          // of the whole vector in the message
  i64 first, count;  // the numbers to work on; they begin with a bucket

  // Places in the message, for a number of the chunk.
  i64 scale_at(i64 number) const { return 4 * ((first + number) / bucket); }
  template <class F> i64 codes_at() const { return 4 * pieces(size, bucket) + F::bytes(first); }
};

// ---- encoding

struct Encoding {  // as in exchange.py; the vectors begin with the chunk
  float *numbers;
  const float *vector, *minus;  // if there is a vector: numbers = (vector - minus) * factor + decay * numbers
  float factor, decay;
  const float *uniform;  // random numbers, to which the shift is added modulo 1
  float shift;
  bool keeps_error;  // whether the numbers become the error of the message
};

// Add the update to some numbers. Returns the bits of their magnitudes, which sort as these do, with NaN last.
INLINE M accumulate(const Encoding &e, i64 i, i64 count) {
  V numbers = load(e.numbers + i, count);
  if (e.vector) {
    V update = load(e.vector + i, count);
    if (e.minus) update -= load(e.minus + i, count);
    numbers = fma(numbers, all(e.decay), update * e.factor);
    save(e.numbers + i, numbers, count);
  }
  return (M)numbers & MAGNITUDE;
}

INLINE float accumulate_bucket(const Encoding &e, i64 i, i64 end) {  // returns its largest magnitude
  M lanes = {};
  for (; i + LANES <= end; i += LANES) lanes = at_least(lanes, accumulate(e, i, LANES));
  if (i < end) lanes = at_least(lanes, accumulate(e, i, end - i));
  UNROLL for (int width = 1; width < LANES; width *= 2) {
    const V v = (V)lanes;
    lanes = at_least((M)shuffle<EveryOther<0, 0>>(v, v), (M)shuffle<EveryOther<1, 1>>(v, v));
  }
  return ((V)lanes)[0];
}

template <class F> INLINE void encode_block(const Encoding &e, i64 i, i64 count, float scale, uint8_t *packed) {
  M codes[2];
  UNROLL for (int half = 0; half < 2; half++, i += LANES, count -= LANES) {
    const V numbers = load(e.numbers + i, count), ratio = numbers / scale;
    V uniform = {};
    if constexpr (F::ROUNDS_AT_RANDOM) {
      uniform = load(e.uniform + i, count) + e.shift;
      uniform -= as_floats(truncated(uniform));
    }
    codes[half] = F::code((V)((M)ratio & (ratio == ratio)), uniform);  // the scale carries a NaN to the receiver
    if (e.keeps_error) save(e.numbers + i, numbers - F::multiple(codes[half]) * scale, count);
  }
  F::pack(packed, codes);
}

INLINE void prefetch_block(const float *vector, i64 i) {
  if (vector) UNROLL for (int line = 0; line < BLOCK; line += 16) __builtin_prefetch(vector + i + line);
}

template <class F> void encode(const Chunk chunk, const Encoding e, uint8_t *message) {
  uint8_t *codes = message + chunk.codes_at<F>();
  for (i64 start = 0; start < chunk.count; start += chunk.bucket) {
    const i64 end = smaller(start + chunk.bucket, chunk.count);
    float scale = accumulate_bucket(e, start, end) / F::LARGEST;
    if (scale < __FLT_MIN__) scale = __FLT_MIN__;
    __builtin_memcpy(message + chunk.scale_at(start), &scale, sizeof scale);
    i64 i = start;
    for (; i + BLOCK <= end; i += BLOCK) {
      const i64 next = i + chunk.bucket;  // this bucket is in the cache, so the memory would be idle
      prefetch_block(e.numbers, next), prefetch_block(e.vector, next), prefetch_block(e.minus, next);
      encode_block<F>(e, i, BLOCK, scale, codes + F::bytes(i));
    }
    if (i < end) {
      uint8_t last[BLOCK];
      encode_block<F>(e, i, end - i, scale, last);
      for (i64 byte = 0; byte < F::bytes(end - i); byte++) codes[F::bytes(i) + byte] = last[byte];
    }
  }
}

// ---- decoding

struct Term {  // what one message does to a total
  float scale;
  bool adds;      // or else it replaces the total
  float divisor;  // of the new total
};

template <class F> INLINE void decode_block(const uint8_t *packed, const Term &term, float *total, i64 count) {
  M codes[2];
  F::unpack(packed, codes);
  UNROLL for (int half = 0; half < 2; half++, total += LANES, count -= LANES) {
    V sum = F::multiple(codes[half]) * term.scale;
    if (term.adds) sum += load(total, count);
    if (term.divisor != 1) sum /= term.divisor;
    save(total, sum, count);
  }
}

template <class F> INLINE void decode_bucket(const uint8_t *codes, const Term term, float *total, i64 count) {
  for (; count >= BLOCK; count -= BLOCK, total += BLOCK, codes += F::bytes(BLOCK))
    decode_block<F>(codes, term, total, BLOCK);
  if (count) {
    uint8_t last[BLOCK] = {};
    for (i64 byte = 0; byte < F::bytes(count); byte++) last[byte] = codes[byte];
    decode_block<F>(last, term, total, count);
  }
}

template <class F> void mean(const Chunk chunk, const uint8_t *const *messages, i64 workers, float *result) {
  const i64 codes = chunk.codes_at<F>();
  for (i64 start = 0; start < chunk.count; start += chunk.bucket) {
    const i64 count = smaller(chunk.bucket, chunk.count - start), scale = chunk.scale_at(start);
    for (i64 worker = 0; worker < workers; worker++) {
      Term term = {0, worker > 0, worker == workers - 1 ? (float)workers : 1};
      __builtin_memcpy(&term.scale, messages[worker] + scale, sizeof term.scale);
      decode_bucket<F>(messages[worker] + codes + F::bytes(start), term, result + start, count);
    }
  }
}

// ---- the Mersenne Twister MT19937 (Matsumoto & Nishimura 1998, https://doi.org/10.1145/272991.272995)

enum { STATE = 624, MIDDLE = 397 };

INLINE Words load_words(const uint32_t *from) { return (Words)load((const float *)from); }

// The words that come STATE places after these.
INLINE Words twist(const uint32_t *words) {
  const Words joined = (load_words(words) & 0x80000000) | (load_words(words + 1) & 0x7FFFFFFF);
  return load_words(words + MIDDLE) ^ joined >> 1 ^ (-(joined & 1) & 0x9908B0DF);
}

INLINE Words temper(Words words) {
  words ^= words >> 11;
  words ^= words << 7 & 0x9D2C5680;
  words ^= words << 15 & 0xEFC60000;
  return words ^ words >> 18;
}

}  // namespace

// Write the scales and the codes of a chunk into their places in a message.
extern "C" void manyhands_quantise(const Chunk *chunk, const Encoding *encoding, uint8_t *message) {
  (chunk->format == INT8 ? encode<Int8> : encode<E3m0>)(*chunk, *encoding, message);
}

// The mean of a chunk over some messages, which are added in their order.
extern "C" void manyhands_quantised_mean(const Chunk *chunk, const uint8_t *const *messages, i64 workers,
                                         float *result) {
  (chunk->format == INT8 ? mean<Int8> : mean<E3m0>)(*chunk, messages, workers, result);
}

// The numbers of torch.rand with this seed, which draws them one by one.
extern "C" void manyhands_uniform(uint32_t seed, float *result, i64 count) {
  uint32_t state[2 * STATE];  // each new word is in both halves, so that no load has to wrap around
  state[0] = seed;
  for (uint32_t i = 1; i < STATE; i++) state[i] = 1812433253 * (state[i - 1] ^ state[i - 1] >> 30) + i;
  while (count > 0)
    for (int i = 0; i < STATE && count > 0; i += LANES, result += LANES, count -= LANES) {
      const Words words = twist(state + i);
      save((float *)state + i, (V)words), save((float *)state + STATE + i, (V)words);
      save(result, as_floats((M)(temper(words) & 0xFFFFFF)) * 0x1p-24f, count);
    }
}
