// The compression eden, with each block in registers. `updates/eden_codes.py` describes it, and gives the same bits.
#include "vectors.h"

struct TensorPlace {
  i64 start, size, first_block, width, first_mark;
};

struct CodeLayout {
  const TensorPlace *tensors;
  i64 tensor_count, bits, message_bytes;
  float intervals, lowest, spacing;
};

namespace {

// A plane of 16 bytes fills PARTS vectors. Vector v of a block belongs to bit v / PARTS of part v % PARTS.
enum { BLOCK = 128, PLANE_BYTES = 16, SEED_BYTES = 4, VECTORS = BLOCK / LANES, PARTS = PLANE_BYTES / LANES };
enum { NEGATIVE_ZERO = 0x8000, NOT_A_NUMBER = 0x7FC0, FIRST_ROUND = 16, SECOND_ROUND = 24 };
const uint32_t SIGN = 0x80000000;

typedef uint32_t Words __attribute__((vector_size(sizeof(V))));
typedef uint8_t Bytes __attribute__((vector_size(LANES)));
#define EACH_VECTOR _Pragma("GCC unroll 32") for (int v = 0; v < VECTORS; v++)

// GCC would convert these one by one.
INLINE Words load_bytes(const uint8_t *from) {
#if defined(__AVX512F__)
  return (Words)_mm512_cvtepu8_epi32(_mm_loadu_si128((const __m128i *)from));
#elif defined(__AVX2__)
  return (Words)_mm256_cvtepu8_epi32(_mm_loadl_epi64((const __m128i *)from));
#else
  return Words{from[0], from[1], from[2], from[3]};
#endif
}

INLINE void save_bytes(uint8_t *to, Words words) {
#if defined(__AVX2__) && !defined(__AVX512F__)
  const __m128i low = _mm256_castsi256_si128((__m256i)words), high = _mm256_extracti128_si256((__m256i)words, 1);
  const __m128i bytes = _mm_packus_epi16(_mm_packus_epi32(low, high), low);
#else
  const Bytes bytes = __builtin_convertvector(words, Bytes);
#endif
  __builtin_memcpy(to, &bytes, LANES);
}

INLINE Words lane_numbers() {
  static const uint32_t numbers[] = {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15};
  Words lanes;
  __builtin_memcpy(&lanes, numbers, sizeof lanes);
  return lanes;
}

// ---- the rotation

INLINE void draw_signs(const uint8_t *message, i64 block, Words *hashes) {
  uint32_t seed;
  __builtin_memcpy(&seed, message, SEED_BYTES);
  UNROLL for (int part = 0; part < PARTS; part++) {
    Words hash = (lane_numbers() + uint32_t(block * PLANE_BYTES + part * LANES)) ^ seed;
    hash = (hash ^ hash >> 15) * 0x21F0AAAD;
    hashes[part] = (hash ^ hash >> 15) * 0x735A2D97;
  }
}

INLINE void flip_signs(V *x, const Words *plane, int first_bit) {
  EACH_VECTOR x[v] = (V)((Words)x[v] ^ (plane[v % PARTS] << (31 - first_bit - v / PARTS) & SIGN));
}

template <int DISTANCE> struct Partner {
  static constexpr int of(int i) { return i ^ DISTANCE; }
};

template <int DISTANCE = 1> INLINE void hadamard(V *x) {
  if constexpr (DISTANCE < LANES) {
    const V sign = (lane_numbers() & DISTANCE) != 0 ? all(-1) : all(1);
    EACH_VECTOR x[v] = fma(x[v], sign, shuffle<Partner<DISTANCE>>(x[v], x[v]));
  } else {
    EACH_VECTOR {
      const int partner = v ^ DISTANCE / LANES;
      const V first = x[v], second = x[partner];
      if (v < partner) x[v] = first + second, x[partner] = first - second;
    }
  }
  if constexpr (2 * DISTANCE < BLOCK) hadamard<2 * DISTANCE>(x);
}

// The sum of a block, by halves, in all lanes. It overwrites the block.
template <int DISTANCE = BLOCK / 2> INLINE V sum_of(V *x) {
  if constexpr (DISTANCE < LANES) x[0] += shuffle<Partner<DISTANCE>>(x[0], x[0]);
  UNROLL for (int v = 0; v < DISTANCE / LANES; v++) x[v] += x[v + DISTANCE / LANES];
  if constexpr (DISTANCE > 1) return sum_of<DISTANCE / 2>(x);
  return x[0];
}

// ---- blocks

template <int BITS> INLINE i64 offset_of(i64 block) { return SEED_BYTES + block * (BITS * PLANE_BYTES + 2); }

INLINE void fetch_ahead(const float *block) {  // a block computes for so long that the processor stops fetching
  UNROLL for (int i = 0; i < BLOCK; i += 16) __builtin_prefetch(block + 4 * BLOCK + i);
}

INLINE uint16_t scale_of_zeros(const float *numbers) {
  M is_positive = {};
  EACH_VECTOR is_positive |= (M)load(numbers + v * LANES) >= 0;
  return bits(is_positive) ? 0 : NEGATIVE_ZERO;
}

template <int BITS>
INLINE void encode_block(const CodeLayout &layout, const float *numbers, i64 block, uint8_t *message) {
  V x[VECTORS], squares[VECTORS], products[VECTORS], magnitudes[VECTORS];
  Words hashes[PARTS], planes[BITS * PARTS];
  UNROLL for (Words &plane : planes) plane = Words{};
  draw_signs(message, block, hashes);
  EACH_VECTOR x[v] = load(numbers + v * LANES);
  flip_signs(x, hashes, FIRST_ROUND), hadamard(x);
  flip_signs(x, hashes, SECOND_ROUND), hadamard(x);
  EACH_VECTOR magnitudes[v] = (V)((Words)x[v] & ~SIGN);
  const float total = sum_of(magnitudes)[0];

  uint16_t scale = NOT_A_NUMBER;
  if (total < 0x1p-80f) {
    scale = scale_of_zeros(numbers);
  } else if (total < __builtin_inff()) {
    const float factor = layout.intervals / total;
    const M highest = M{} + ((1 << (BITS - 1)) - 1);
    EACH_VECTOR {
      const V magnitude = (V)((Words)x[v] & ~SIGN) * factor;
      const M whole = BITS > 1 ? __builtin_convertvector(magnitude, M) : M{};
      const M code = whole < highest ? whole : highest;
      squares[v] = magnitude * magnitude;
      products[v] = magnitude * fma(__builtin_convertvector(code, V), all(layout.spacing), all(layout.lowest));
      const uint32_t own_bit = 1 << v / PARTS;
      planes[v % PARTS] |= (Words)x[v] >> (31 - v / PARTS) & own_bit;
      UNROLL for (int bit = 1; bit < BITS; bit++)
        planes[bit * PARTS + v % PARTS] |= (Words)code << v / PARTS >> (bit - 1) & own_bit;
    }
    const float exact_scale = sum_of(squares)[0] / (sum_of(products)[0] * factor) * (1.0f / (BLOCK * BLOCK));
    scale = (((Words)all(exact_scale))[0] + 0x8000) >> 16;
  }
  uint8_t *code = message + offset_of<BITS>(block);
  UNROLL for (int part = 0; part < BITS * PARTS; part++) save_bytes(code + part * LANES, planes[part]);
  __builtin_memcpy(code + BITS * PLANE_BYTES, &scale, sizeof scale);
}

// Returns whether the block has any number but zero.
template <int BITS> INLINE bool decode_block(const CodeLayout &layout, const uint8_t *message, i64 block, V *x) {
  const uint8_t *code = message + offset_of<BITS>(block);
  const uint32_t scale_bits = code[BITS * PLANE_BYTES] | code[BITS * PLANE_BYTES + 1] << 8;
  const V scale = (V)(Words{} + (scale_bits << 16));
  if (!(scale_bits & ~NEGATIVE_ZERO)) {
    EACH_VECTOR x[v] = scale;
    return false;
  }
  Words hashes[PARTS], planes[BITS * PARTS];
  draw_signs(message, block, hashes);
  UNROLL for (int part = 0; part < BITS * PARTS; part++) planes[part] = load_bytes(code + part * LANES);
  EACH_VECTOR {
    x[v] = all(layout.lowest);
    UNROLL for (int bit = 1; bit < BITS; bit++) {
      const M is_set = (planes[bit * PARTS + v % PARTS] & 1 << v / PARTS) != 0;
      x[v] = is_set ? x[v] + layout.spacing * (1 << (bit - 1)) : x[v];
    }
  }
  flip_signs(x, planes, 0);
  hadamard(x), flip_signs(x, hashes, SECOND_ROUND);
  hadamard(x), flip_signs(x, hashes, FIRST_ROUND);
  EACH_VECTOR x[v] *= scale;
  return true;
}

// ---- the marks of rows

void mark_rows(const TensorPlace &tensor, const float *numbers, uint8_t *marks) {
  for (i64 row = 0; row * tensor.width < tensor.size; row++, numbers += tensor.width) {
    bool is_used = false;
    i64 column = 0;
    for (; !is_used && column + LANES <= tensor.width; column += LANES) is_used = bits(load(numbers + column) != 0);
    for (; !is_used && column < tensor.width; column++) is_used = numbers[column] != 0;
    if (row % 8 == 0) marks[row / 8] = 0;
    marks[row / 8] |= is_used << row % 8;
  }
}

// The block `x` begins at number `start` of its tensor, which is in this `row`.
INLINE void clear_unused_rows(const TensorPlace &tensor, const uint8_t *marks, i64 start, i64 row, V *x) {
  for (; row * tensor.width < smaller(start + BLOCK, tensor.size); row++) {
    if (marks[row / 8] >> row % 8 & 1) continue;
    const uint32_t first = larger(row * tensor.width - start, 0);
    const uint32_t end = smaller((row + 1) * tensor.width - start, BLOCK);
    EACH_VECTOR x[v] = lane_numbers() + (v * LANES - first) < end - first ? x[v] * 0 : x[v];
  }
}

// ---- tensors

template <int BITS>
void encode(const CodeLayout layout, const TensorPlace tensor, const float *vector, uint8_t *message) {
  float padded[BLOCK];
  for (i64 start = 0; start < tensor.size; start += BLOCK) {
    const float *numbers = vector + tensor.start + start;
    fetch_ahead(numbers);
    if (start + BLOCK > tensor.size) {
      for (int i = 0; i < BLOCK; i++) padded[i] = start + i < tensor.size ? numbers[i] : -0.0f;
      numbers = padded;
    }
    encode_block<BITS>(layout, numbers, tensor.first_block + start / BLOCK, message);
  }
  if (tensor.width) mark_rows(tensor, vector + tensor.start, message + tensor.first_mark);
}

template <int BITS>
void decode(const CodeLayout layout, const TensorPlace tensor, const uint8_t *messages, i64 workers, float *mean) {
  const float share = 1.0 / workers;
  float padded[BLOCK];
  for (i64 start = 0, row = 0; start < tensor.size; start += BLOCK) {
    float *numbers = mean + tensor.start + start;
    fetch_ahead(numbers);
    while (tensor.width && (row + 1) * tensor.width <= start) row++;
    V sums[VECTORS], x[VECTORS];
    EACH_VECTOR sums[v] = all(-0.0f);
    for (i64 worker = 0; worker < workers; worker++) {
      const uint8_t *message = messages + worker * layout.message_bytes;
      if (decode_block<BITS>(layout, message, tensor.first_block + start / BLOCK, x) && tensor.width)
        clear_unused_rows(tensor, message + tensor.first_mark, start, row, x);
      EACH_VECTOR sums[v] += x[v];
    }
    const bool is_short = start + BLOCK > tensor.size;
    EACH_VECTOR save((is_short ? padded : numbers) + v * LANES, sums[v] * share);
    for (i64 i = 0; is_short && start + i < tensor.size; i++) numbers[i] = padded[i];
  }
}

}  // namespace

extern "C" void manyhands_encode_eden(const CodeLayout &layout, const float *vector, uint32_t seed, uint8_t *message) {
  __builtin_memcpy(message, &seed, SEED_BYTES);
  for (const TensorPlace *tensor = layout.tensors; tensor < layout.tensors + layout.tensor_count; tensor++) {
    if (layout.bits == 1) encode<1>(layout, *tensor, vector, message);
    if (layout.bits == 2) encode<2>(layout, *tensor, vector, message);
    if (layout.bits == 4) encode<4>(layout, *tensor, vector, message);
  }
}

extern "C" void manyhands_decode_eden(const CodeLayout &layout, const uint8_t *messages, i64 workers, float *mean) {
  for (const TensorPlace *tensor = layout.tensors; tensor < layout.tensors + layout.tensor_count; tensor++) {
    if (layout.bits == 1) decode<1>(layout, *tensor, messages, workers, mean);
    if (layout.bits == 2) decode<2>(layout, *tensor, messages, workers, mean);
    if (layout.bits == 4) decode<4>(layout, *tensor, messages, workers, mean);
  }
}
