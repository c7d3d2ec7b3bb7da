// The compression eden, with each block in registers. `updates/eden_codes.py` describes it, and gives the same bits.
#include "eden_scales.h"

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

// The stages within each vector.
template <int COUNT, int DISTANCE = 1> INLINE void across_lanes(V *x) {
  const V signs = (lane_numbers() & DISTANCE) != 0 ? all(-1) : all(1);
  EACH(v, COUNT) x[v] = fma(x[v], signs, partners<DISTANCE>(x[v]));
  if constexpr (2 * DISTANCE < LANES) across_lanes<COUNT, 2 * DISTANCE>(x);
}

template <int COUNT, int DISTANCE = 1> INLINE void across_lanes(Pairs *x) {
  const Pairs is_second = (Pairs)((lane_numbers() & DISTANCE) != 0);
  EACH(v, COUNT) x[v] = negated(x[v], is_second, 15) + partners<DISTANCE>(x[v]);
  if constexpr (2 * DISTANCE < LANES) across_lanes<COUNT, 2 * DISTANCE>(x);
}

// The stages within each two vectors. This needs no signs, but a shuffle of two vectors, which AVX2 lacks.
template <int COUNT> INLINE void across_two_vectors(Pairs *x) {
  UNROLL for (int distance = 1; distance <= LANES; distance *= 2) EACH(v, COUNT / 2) {
    const V a = (V)x[2 * v], b = (V)x[2 * v + 1];
    const Pairs even = (Pairs)shuffle<EveryOther<0, 0>>(a, b), odd = (Pairs)shuffle<EveryOther<1, 1>>(a, b);
    x[2 * v] = even + odd, x[2 * v + 1] = even - odd;
  }
}

template <int COUNT> INLINE void transform(V *x) { across_lanes<COUNT>(x), across_vectors<COUNT, 1>(x); }

template <int COUNT> INLINE void transform(Pairs *x) {
  EACH(v, COUNT) x[v] = negated(x[v], (Pairs)(Words{} + SIGN), 15) + swapped(x[v]);
  if constexpr (LANES == 8) across_lanes<COUNT>(x), across_vectors<COUNT, 1>(x);
  else across_two_vectors<COUNT>(x), across_vectors<COUNT, 2>(x);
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
template <bool SCALED>
INLINE float rotate(const float *numbers, const uint8_t *levels, const Words *hashes, V *rotated) {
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
template <int BITS>
INLINE uint16_t round_block(const CodeLayout &layout, const V *rotated, float factor, uint8_t *code) {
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

// The rounded numbers, after the first of the two transforms that rotate them back.
template <int BITS> INLINE void begin_rotating_back(const uint8_t *code, Pairs *halfway) {
  Pairs halves[PARTS], x[VECTORS / 2];
  EACH(part, PARTS) {
    const Words words = load_words<BITS>(code + part * LANES * BITS);
    halves[part] = (Pairs)(words | words << (16 - 4 * BITS));
  }
  hadamard<VECTORS / 2>(x, [&](int v) INLINED {
    const Pairs highest = halves[v % PARTS] << (16 - BITS - v / PARTS * BITS);
    if (BITS == 2) return rounded_product((highest & int16_t(0xC000)) | 0x2000, 13);  // ±0.25 and ±0.75 give ±3 and ±10
    return highest >> (15 - BITS) | 1;
  });
  EACH(v, VECTORS / 2) halfway[v] = x[v];
}

INLINE void finish_rotating_back(const Pairs *halfway, const Words *hashes, Pairs *x) {
  hadamard<VECTORS / 2>(x, [&](int v) INLINED { return flipped(halfway[v], hashes, SECOND_ROUND, v); });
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
  alignas(V) uint8_t levels[CHUNK + sizeof(ManyBytes)];
  Words hashes[CHUNK_BLOCKS * PARTS];
  if (SCALED) find_levels(tensor, message, start, count, levels);
  draw_signs(message, tensor.place + start / BLOCK, blocks, hashes);

  V rotated[CHUNK_BLOCKS][VECTORS];
  float totals[CHUNK_BLOCKS], factors[CHUNK_BLOCKS];
  for (i64 block = 0; block < blocks; block++) {
    const i64 first = block * BLOCK;
    fetch(numbers + first + CHUNK, BLOCK);
    totals[block] = rotate<SCALED>(numbers + first, levels + first, hashes + block * PARTS, rotated[block]);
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
void add_chunk(const CodeLayout &layout, const TensorPlace &tensor, i64 start, i64 count, const uint8_t *message,
               float share, bool is_first, float *sums) {
  const i64 blocks = pieces(count, BLOCK);
  alignas(V) uint8_t levels[CHUNK + sizeof(ManyBytes)];
  Words hashes[CHUNK_BLOCKS * PARTS];
  if (SCALED) find_levels(tensor, message, start, count, levels);
  draw_signs(message, tensor.place + start / BLOCK, blocks, hashes);

  const uint8_t *codes = message + offset_of<BITS>(layout, tensor, start);
  uint32_t scale_bits[CHUNK_BLOCKS];
  Pairs halfway[CHUNK_BLOCKS][VECTORS / 2];
  for (i64 block = 0; block < blocks; block++) {
    const uint8_t *code = codes + block * (BITS * WORDS + 2);
    scale_bits[block] = uint32_t(read<uint16_t>(code + BITS * WORDS)) << 16;
    if (scale_bits[block] & ~SIGN) begin_rotating_back<BITS>(code, halfway[block]);
  }

  for (i64 block = 0; block < blocks; block++, sums += BLOCK) {
    const auto add = [&](auto numbers) INLINED {
      if (is_first) {
        fetch(sums + CHUNK, BLOCK);
        EACH(v, VECTORS) save(sums + v * LANES, numbers(v));
      } else {
        EACH(v, VECTORS) save(sums + v * LANES, load(sums + v * LANES) + numbers(v));
      }
    };
    const V scale = all(read<float>(scale_bits + block)) * share;
    if (!(scale_bits[block] & ~SIGN)) {
      add([&](int) INLINED { return scale; });
      continue;
    }
    Pairs x[VECTORS / 2];
    finish_rotating_back(halfway[block], hashes + block * PARTS, x);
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
void encode(const CodeLayout &layout, const TensorPlace &tensor, const float *vector, int16_t *scratch,
            uint8_t *message) {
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
  for (i64 i = 0; i < layout.tensor_count; i++)
    decode_tensor(layout, layout.tensors[i], messages, stride, workers, mean);
}
