// The compression eden, with each block in registers. `updates/eden_codes.py` and `updates/eden_scales.py` describe it,
// and give the same bits.
#include "vectors.h"

struct TensorPlace {
  i64 start, size, place, first_block, rows, columns, first_measure;
};

struct CodeLayout {
  const TensorPlace *tensors;
  i64 tensor_count, bits, blocks_start;
  float intervals, lowest, spacing;
};

namespace {

// The WORDS of a block fill PARTS vectors. Vector v of its numbers belongs to field v / PARTS of part v % PARTS.
enum { BLOCK = 128, WORDS = 16, SEED_BYTES = 4, VECTORS = BLOCK / LANES, PARTS = WORDS / LANES };
enum { NEGATIVE_ZERO = 0x8000, NOT_A_NUMBER = 0x7FC0, FIRST_ROUND = 0, SECOND_ROUND = 4 };
enum { CHUNK_BLOCKS = 16, CHUNK = CHUNK_BLOCKS * BLOCK };  // they pass each phase together, so that none waits long
const int32_t LEVEL_SHIFT = 21, LOWEST_BASE = 108, MOST_EXCESS = 127;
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

// ---- the scales of rows and columns

// The levels of two vectors. In arrays of such pairs, number n has the index `paired_index(n)`.
INLINE Pairs levels_of(V a, V b) { return upper_halves(a, b) >> (LEVEL_SHIFT - 16) & 1023; }
INLINE uint64_t paired_index(uint64_t n) { return n - n % (2 * LANES) + n % LANES * 2 + n / LANES % 2; }

// The same for the `count` numbers at the end of a row, with zeros for the rest. The matrix has `left` numbers from there.
INLINE Pairs last_levels(const float *numbers, uint32_t count, i64 left) {
  const Pairs is_inside = (Pairs)(lane_numbers() * 0x10001 + (LANES << 16)) < int16_t(count);
  if (left >= 2 * LANES) return levels_of(load(numbers), load(numbers + LANES)) & is_inside;
  return levels_of(load(numbers, left), load(numbers + LANES, left - LANES)) & is_inside;
}

struct RowLevels {
  int32_t top, typical;
};

// Also writes all `levels`.
INLINE RowLevels measure_row(const float *row, i64 columns, i64 left, int16_t *levels) {
  const i64 STRETCH = 32 * 2 * LANES;  // so that its sums fit into their lanes, and their total into 20 bits
  Pairs tops = {};
  i64 sum = 0, count = 0;
  for (i64 column = 0; column < columns;) {
    Pairs sums = {}, counts = {};
    const auto add = [&](Pairs next) INLINED {
      fetch(row + column + CHUNK / 2, 2 * LANES);
      write(levels + column, next);
      tops = most(tops, next), sums += next, counts += least(next, Pairs{} + 1);
      column += 2 * LANES;
    };
    const i64 end = smaller(column + STRETCH, columns);
    while (column + 2 * LANES <= end) add(levels_of(load(row + column), load(row + column + LANES)));
    if (column < end) add(last_levels(row + column, end - column, left - column));
    const Words both = ((Words)sums & 0xFFFF) + ((Words)sums >> 16) + ((Words)(counts + swapped(counts)) << 20);
    const uint32_t total = sum_of_lanes(both)[0];
    sum += total & 0xFFFFF, count += total >> 20;
  }
  const int32_t top = most_of_lanes(most(tops, swapped(tops)))[0], mean = double(sum) / double(larger(count, 1));
  return {top, most(mean, top - MOST_EXCESS)};
}

// `scratch` has room for 3 · (rows + columns + 32) numbers.
void measure(const TensorPlace tensor, const float *matrix, int16_t *scratch, uint8_t *measures) {
  const i64 rows = tensor.rows, columns = tensor.columns, padded = pieces(columns, 2 * LANES) * 2 * LANES;
  int16_t *levels = scratch, *column_tops = levels + padded, *column_excesses = column_tops + padded;
  int16_t *row_tops = column_excesses + padded;
  uint8_t *tops = measures, *excesses = measures + rows + columns;
  for (i64 i = 0; i < columns; i += 2 * LANES) write(column_tops + i, Pairs{}), write(column_excesses + i, Pairs{} - 128);

  int32_t highest = 0;
  for (i64 row = 0; row < rows; row++) {
    const RowLevels found = measure_row(matrix + row * columns, columns, (rows - row) * columns, levels);
    row_tops[row] = found.top, excesses[row] = found.top - found.typical + 128;
    highest = most(highest, found.top);
    for (i64 i = 0; found.top && i < columns; i += 2 * LANES) {
      const Pairs next = read<Pairs>(levels + i);
      write(column_tops + i, most(read<Pairs>(column_tops + i), next));
      write(column_excesses + i, most(read<Pairs>(column_excesses + i), next - int16_t(found.typical)));
    }
  }

  const int32_t base = most((highest | 3) - 255, LOWEST_BASE);
  for (i64 row = 0; row < rows; row++) tops[row] = most(row_tops[row] - base, 0);
  for (i64 column = 0; column < columns; column++) {
    tops[rows + column] = most(column_tops[paired_index(column)] - base, 0);
    excesses[rows + column] = column_excesses[paired_index(column)] + 128;
  }
}

template <class Bytes>
INLINE void combine(uint8_t row_top, uint8_t row_excess, const uint8_t *tops, const uint8_t *excesses, uint8_t *levels) {
  const Bytes row_bounds = minus(Bytes{} + row_top, minus(Bytes{} + row_excess, read<Bytes>(excesses)));
  write(levels, least(row_bounds, read<Bytes>(tops)));
}

// The levels of the scales for a chunk. It reads and writes up to 15 bytes too many; a block follows the measures.
void find_levels(const TensorPlace &tensor, const uint8_t *message, i64 start, i64 count, uint8_t *levels) {
  const i64 rows = tensor.rows, columns = tensor.columns, MANY = sizeof(ManyBytes), FEW = sizeof(FewBytes);
  const uint8_t *tops = message + tensor.first_measure, *excesses = tops + rows + columns;
  for (i64 row = start / columns, first = start % columns; count; row++, first = 0) {
    const i64 length = smaller(columns - first, count), at = rows + first;
    const uint8_t top = tops[row], excess = excesses[row];
    i64 i = 0;
    for (; i + MANY <= length; i += MANY) combine<ManyBytes>(top, excess, tops + at + i, excesses + at + i, levels + i);
    for (; i < length; i += FEW) combine<FewBytes>(top, excess, tops + at + i, excesses + at + i, levels + i);
    levels += length, count -= length;
  }
}

INLINE Words divisors(Words levels) { return levels << LEVEL_SHIFT | 256 << LEVEL_SHIFT; }
INLINE V scales(Words levels) { return (V)unless_zero(divisors(levels), levels); }

INLINE V reciprocals(Words levels) {  // of the divisors. Four levels more only lower the exponent
  const Words first = lane_numbers() % 4, table = (Words)(1 / (V)divisors(first)) + (first << LEVEL_SHIFT);
  return (V)(looked_up(table, levels) - (levels << LEVEL_SHIFT));
}

// ---- the rotation. Pair v of a block has its vectors v and v + VECTORS / 2.

INLINE void draw_signs(const uint8_t *message, i64 place, i64 blocks, Words *hashes) {
  const uint32_t seed = read<uint32_t>(message);
  Words words = lane_numbers() + uint32_t(place * WORDS);
  for (i64 part = 0; part < blocks * PARTS; part++, words += uint32_t(LANES)) {
    Words hash = words ^ seed;
    hash = (hash ^ hash >> 15) * 0x21F0AAAD;
    hashes[part] = (hash ^ hash >> 15) * 0x735A2D97;
  }
}

INLINE V flipped(V x, const Words *hashes, int round, int v) {
  const int field = v / PARTS, shift = round + field % 4 + (field < 4 ? 16 : 0);
  return (V)((Words)x ^ (hashes[v % PARTS] << shift & SIGN));
}

INLINE Pairs flipped(Pairs x, const Words *hashes, int round, int v) {
  return negated(x, (Pairs)hashes[v % PARTS], 15 - round - v / PARTS);
}

// The stages of the transform between COUNT vectors.
template <int COUNT, int DISTANCE, class T> INLINE void across_vectors(T *x) {
  EACH(v, COUNT) {
    const T first = x[v], second = x[v | DISTANCE];
    if (!(v & DISTANCE)) x[v] = first + second, x[v | DISTANCE] = first - second;
  }
  if constexpr (2 * DISTANCE < COUNT) across_vectors<COUNT, 2 * DISTANCE>(x);
}

template <int COUNT, int DISTANCE = 1> INLINE void transform(V *x) {
  const V signs = (lane_numbers() & DISTANCE) != 0 ? all(-1) : all(1);
  EACH(v, COUNT) x[v] = fma(x[v], signs, partners<DISTANCE>(x[v]));
  if constexpr (2 * DISTANCE < LANES) transform<COUNT, 2 * DISTANCE>(x);
  else across_vectors<COUNT, 1>(x);
}

template <int COUNT, int DISTANCE = 1> INLINE void transform(Pairs *x) {
  if constexpr (DISTANCE == 1) EACH(v, COUNT) x[v] = negated(x[v], (Pairs)(Words{} + SIGN), 15) + swapped(x[v]);
  if constexpr (LANES == 8) {
    const Pairs is_second = (Pairs)((lane_numbers() & DISTANCE) != 0);
    EACH(v, COUNT) x[v] = negated(x[v], is_second, 15) + partners<DISTANCE>(x[v]);
    if constexpr (2 * DISTANCE < LANES) transform<COUNT, 2 * DISTANCE>(x);
    else across_vectors<COUNT, 1>(x);
  } else {
    EACH(v, COUNT / 2) {
      const V a = (V)x[2 * v], b = (V)x[2 * v + 1];
      const Pairs even = (Pairs)shuffle<EveryOther<0, 0>>(a, b), odd = (Pairs)shuffle<EveryOther<1, 1>>(a, b);
      x[2 * v] = even + odd, x[2 * v + 1] = even - odd;
    }
    if constexpr (DISTANCE < LANES) transform<COUNT, 2 * DISTANCE>(x);
    else across_vectors<COUNT, 2>(x);
  }
}

// Transforms COUNT vectors, which `input` gives. More than eight at once would not stay in registers.
template <int COUNT, int FIRST = 0, class T, class Input> INLINE void hadamard(T *x, Input input) {
  if constexpr (COUNT <= 8) {
    EACH(v, COUNT) x[FIRST + v] = input(FIRST + v);
    transform<COUNT>(x + FIRST);
  } else {
    hadamard<COUNT / 2, FIRST>(x, input), hadamard<COUNT / 2, FIRST + COUNT / 2>(x, input);
    across_vectors<COUNT, COUNT / 2>(x + FIRST);
  }
}

// The sum by halves of the vectors that `term` gives.
template <int STEP = 1, int FIRST = 0, class Term> INLINE auto sum_of(Term term) {
  if constexpr (STEP == VECTORS) {
    return term(FIRST);
  } else {
    const auto first = sum_of<2 * STEP, FIRST>(term);
    return first + sum_of<2 * STEP, FIRST + STEP>(term);
  }
}

// ---- blocks

// Returns the sum of the rotated magnitudes.
template <bool SCALED> INLINE float rotate(const float *numbers, const uint8_t *levels, const Words *hashes, V *rotated) {
  V x[VECTORS];
  hadamard<VECTORS>(x, [&](int v) INLINED {
    const V given = load(numbers + v * LANES);
    return flipped(SCALED ? given * reciprocals(load_words<1>(levels + v * LANES)) : given, hashes, FIRST_ROUND, v);
  });
  hadamard<VECTORS>(x, [&](int v) INLINED { return flipped(x[v], hashes, SECOND_ROUND, v); });
  return sum_of_lanes(sum_of([&](int v) INLINED { return magnitudes(rotated[v] = x[v]); }))[0];
}

struct Moments {
  V squares, products;
  INLINE Moments operator+(const Moments &other) const { return {squares + other.squares, products + other.products}; }
};

// Writes the words, and returns the scale.
template <int BITS> INLINE uint16_t round_block(const CodeLayout &layout, const V *rotated, float factor, uint8_t *code) {
  const uint32_t MIDDLES = uint32_t((1ull << 8 * BITS) - 1) / ((1 << BITS) - 1) << (BITS - 1);
  Words words[PARTS];
  EACH(part, PARTS) words[part] = Words{} + MIDDLES;  // so that negative fields borrow nothing
  const Moments sums = sum_of([&](int v) INLINED {
    const V magnitude = magnitudes(rotated[v]) * factor;
    const M whole = BITS > 1 ? least(__builtin_convertvector(magnitude, M), M{} + ((1 << (BITS - 1)) - 1)) : M{};
    words[v % PARTS] += (Words)(whole ^ (M)rotated[v] >> 31) << v / PARTS * BITS;
    return Moments{magnitude * magnitude, magnitude * __builtin_convertvector(whole, V)};
  });
  EACH(part, PARTS) save_words<BITS>(code + part * LANES * BITS, words[part] ^ MIDDLES);
  const float steps = BITS > 1 ? sum_of_lanes(sums.products)[0] : 0;
  const float products = layout.lowest * layout.intervals + layout.spacing * steps;
  const float scale = sum_of_lanes(sums.squares)[0] / (products * factor) * (1.0f / (BLOCK * BLOCK));
  return (read<uint32_t>(&scale) + 0x8000) >> 16;
}

INLINE uint16_t scale_of_zeros(const float *numbers) {
  M is_positive = {};
  EACH(v, VECTORS) is_positive |= (M)load(numbers + v * LANES) >= 0;
  return bits(is_positive) ? 0 : NEGATIVE_ZERO;
}

// The rounded numbers, rotated back.
template <int BITS> INLINE void rotate_back(const uint8_t *code, const Words *hashes, Pairs *x) {
  Pairs halves[PARTS];
  EACH(part, PARTS) {
    const Words words = load_words<BITS>(code + part * LANES * BITS);
    halves[part] = (Pairs)(words | words << (16 - 4 * BITS));
  }
  hadamard<VECTORS / 2>(x, [&](int v) INLINED {
    const Pairs highest = halves[v % PARTS] << (16 - BITS - v / PARTS * BITS);
    if (BITS == 2) return rounded_product((highest & int16_t(0xC000)) | 0x2000, 13);  // ±0.25 and ±0.75 give ±3 and ±10
    return highest >> (15 - BITS) | 1;
  });
  hadamard<VECTORS / 2>(x, [&](int v) INLINED { return flipped(x[v], hashes, SECOND_ROUND, v); });
  EACH(v, VECTORS / 2) x[v] = flipped(x[v], hashes, FIRST_ROUND, v);
}

INLINE V unpaired(const Pairs *x, int v) {
  const M pairs = (M)x[v % (VECTORS / 2)];
  return __builtin_convertvector((v < VECTORS / 2 ? (M)((Words)pairs << 16) : pairs) >> 16, V);
}

// ---- chunks. Each has `count` numbers from `start` in its tensor, and room for whole blocks.

template <int BITS> INLINE i64 offset_of(const CodeLayout &layout, const TensorPlace &tensor, i64 start) {
  return layout.blocks_start + (tensor.first_block + start / BLOCK) * (BITS * WORDS + 2);
}

template <int BITS, bool SCALED>
void encode_chunk(const CodeLayout layout, const TensorPlace &tensor, i64 start, i64 count, const float *numbers,
                  uint8_t *message) {
  const i64 blocks = pieces(count, BLOCK);
  alignas(V) uint8_t levels[CHUNK + sizeof(FewBytes)];
  Words hashes[CHUNK_BLOCKS * PARTS];
  if (SCALED) find_levels(tensor, message, start, count, levels);
  draw_signs(message, tensor.place + start / BLOCK, blocks, hashes);

  V rotated[CHUNK_BLOCKS][VECTORS];
  float totals[CHUNK_BLOCKS], factors[CHUNK_BLOCKS];
  for (i64 block = 0; block < blocks; block++) {
    fetch(numbers + block * BLOCK + CHUNK, BLOCK);
    totals[block] = rotate<SCALED>(numbers + block * BLOCK, levels + block * BLOCK, hashes + block * PARTS, rotated[block]);
    factors[block] = layout.intervals / totals[block];
  }

  uint8_t *code = message + offset_of<BITS>(layout, tensor, start);
  for (i64 block = 0; block < blocks; block++, code += BITS * WORDS + 2) {
    uint16_t scale = NOT_A_NUMBER;
    if (totals[block] >= 0x1p-80f && totals[block] < __builtin_inff()) {
      scale = round_block<BITS>(layout, rotated[block], factors[block], code);
    } else {
      EACH(part, PARTS) save_words<BITS>(code + part * LANES * BITS, Words{});
      if (totals[block] < 0x1p-80f) scale = scale_of_zeros(numbers + block * BLOCK);
    }
    write(code + BITS * WORDS, scale);
  }
}

// Adds a `share` of a message's numbers to the sums. The first message finds nothing there.
template <int BITS, bool SCALED>
void add_chunk(const CodeLayout layout, const TensorPlace &tensor, i64 start, i64 count, const uint8_t *message,
               float share, bool is_first, float *sums) {
  const i64 blocks = pieces(count, BLOCK);
  alignas(V) uint8_t levels[CHUNK + sizeof(FewBytes)];
  Words hashes[CHUNK_BLOCKS * PARTS];
  if (SCALED) find_levels(tensor, message, start, count, levels);
  draw_signs(message, tensor.place + start / BLOCK, blocks, hashes);

  const uint8_t *code = message + offset_of<BITS>(layout, tensor, start);
  for (i64 block = 0; block < blocks; block++, code += BITS * WORDS + 2, sums += BLOCK) {
    const auto add = [&](auto numbers) INLINED {
      if (is_first) {
        fetch(sums + CHUNK, BLOCK);
        EACH(v, VECTORS) save(sums + v * LANES, numbers(v));
      } else {
        EACH(v, VECTORS) save(sums + v * LANES, load(sums + v * LANES) + numbers(v));
      }
    };
    const uint32_t scale_bits = read<uint16_t>(code + BITS * WORDS);
    const V scale = (V)(Words{} + (scale_bits << 16)) * share;
    if (!(scale_bits & ~NEGATIVE_ZERO)) {
      add([&](int) INLINED { return scale; });
      continue;
    }
    Pairs x[VECTORS / 2];
    rotate_back<BITS>( code, hashes + block * PARTS, x);
    add([&](int v) INLINED {
      const V numbers = unpaired(x, v) * scale;
      return SCALED ? numbers * scales(load_words<1>(levels + block * BLOCK + v * LANES)) : numbers;
    });
  }
}

// ---- tensors

// Whole blocks, or the rest of a block at the end.
INLINE i64 chunk_length(i64 left) { return left < BLOCK ? left : smaller(left / BLOCK * BLOCK, CHUNK); }

template <int BITS>
void encode(const CodeLayout &layout, const TensorPlace &tensor, const float *vector, int16_t *scratch, uint8_t *message) {
  if (tensor.rows) measure(tensor, vector + tensor.start, scratch, message + tensor.first_measure);
  const auto encode_next = tensor.rows ? encode_chunk<BITS, true> : encode_chunk<BITS, false>;
  float padded[BLOCK];
  for (i64 start = 0, count; (count = chunk_length(tensor.size - start)); start += count) {
    const float *numbers = vector + tensor.start + start;
    for (i64 i = 0; count < BLOCK && i < BLOCK; i++) padded[i] = i < count ? numbers[i] : -0.0f;
    encode_next(layout, tensor, start, count, count < BLOCK ? padded : numbers, message);
  }
}

template <int BITS>
void decode(const CodeLayout &layout, const TensorPlace &tensor, const uint8_t *messages, i64 stride, i64 workers,
            float *mean) {
  const auto add_next = tensor.rows ? add_chunk<BITS, true> : add_chunk<BITS, false>;
  const float share = 1.0 / workers;
  float padded[BLOCK];
  for (i64 start = 0, count; (count = chunk_length(tensor.size - start)); start += count) {
    float *numbers = mean + tensor.start + start, *sums = count < BLOCK ? padded : numbers;
    for (i64 worker = 0; worker < workers; worker++)
      add_next(layout, tensor, start, count, messages + worker * stride, share, worker == 0, sums);
    for (i64 i = 0; count < BLOCK && i < count; i++) numbers[i] = padded[i];
  }
}

}  // namespace

extern "C" void manyhands_encode_eden(const CodeLayout &layout, const float *vector, uint32_t seed, int16_t *scratch,
                                      uint8_t *message) {
  const auto encode_tensor = layout.bits == 1 ? encode<1> : layout.bits == 2 ? encode<2> : encode<4>;
  write(message, seed);
  for (i64 i = 0; i < layout.tensor_count; i++) encode_tensor(layout, layout.tensors[i], vector, scratch, message);
}

// The messages begin `stride` bytes apart.
extern "C" void manyhands_decode_eden(const CodeLayout &layout, const uint8_t *messages, i64 stride, i64 workers,
                                      float *mean) {
  const auto decode_tensor = layout.bits == 1 ? decode<1> : layout.bits == 2 ? decode<2> : decode<4>;
  for (i64 i = 0; i < layout.tensor_count; i++) decode_tensor(layout, layout.tensors[i], messages, stride, workers, mean);
}
