// The code of streaming-sgd, in one pass through memory. `updates/signs.py` describes it, and gives the same bits.
#include "vectors.h"

namespace {

enum { BLOCK = 256, HALF = 128, BLOCK_BYTES = 34, VECTORS = BLOCK / LANES, HAS_ZEROS = 0x8000, SCALE_BITS = 0x7FFE };

struct Bits {
  uint16_t words[BLOCK / 16];
};

INLINE M lanes_of(const uint16_t *words, int vector) {  // the inverse of `bits`
  static const int32_t powers[] = {1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 8192, 16384, 32768};
  M power;
  __builtin_memcpy(&power, powers + vector * LANES % 16, sizeof power);
  return (power & words[vector * LANES / 16]) != 0;
}

// Add a factor times the numbers of a block's code.
INLINE void add_code(V *sums, const uint8_t *code, float factor) {
  Bits bits;
  __builtin_memcpy(&bits, code, sizeof bits);
  const int scale = code[32] | code[33] << 8;
  const V magnitude = (V)(M{} + ((scale & SCALE_BITS) << 16)) * factor;
  if (!(scale & HAS_ZEROS)) {
    UNROLL for (int i = 0; i < VECTORS; i++) sums[i] += lanes_of(bits.words, i) ? -magnitude : magnitude;
    return;
  }
  UNROLL for (int i = 0; i < VECTORS / 2; i++) {
    const V number = lanes_of(bits.words + HALF / 16, i) ? -magnitude : magnitude;
    const V sent = lanes_of(bits.words, i) ? number : V{};
    sums[i] += scale & 1 ? V{} : sent;
    sums[i + VECTORS / 2] += scale & 1 ? sent : V{};
  }
}

INLINE float sum_of_magnitudes(const V *half) {
  V sums[VECTORS / 2];
  UNROLL for (int i = 0; i < VECTORS / 2; i++) sums[i] = (V)((M)half[i] & 0x7FFFFFFF);
  UNROLL for (int count = VECTORS / 4; count * LANES >= 16; count /= 2)
    UNROLL for (int i = 0; i < count; i++) sums[i] += sums[i + count];
  float parts[16];
  __builtin_memcpy(parts, sums, sizeof parts);
  return total(parts);
}

int count_of(const uint16_t *words) {  // the set bits of a half
  int count = 0;
  for (int i = 0; i < HALF; i++) count += words[i / 16] >> i % 16 & 1;
  return count;
}

INLINE void encode(const V *numbers, float factor, uint8_t *code) {
  Bits used = {}, negative = {};
  UNROLL for (int i = 0; i < VECTORS; i++) {
    used.words[i * LANES / 16] |= bits(numbers[i] != 0) << i * LANES % 16;
    negative.words[i * LANES / 16] |= bits(numbers[i] < 0) << i * LANES % 16;
  }
  int all_used = 0xFFFF;
  UNROLL for (uint16_t word : used.words) all_used &= word;
  const float first = sum_of_magnitudes(numbers), second = sum_of_magnitudes(numbers + VECTORS / 2);
  float mean = (first + second) * (1.0f / BLOCK);
  int marks = 0;
  Bits sent = negative;
  if (all_used != 0xFFFF) {
    const int is_second = second > first, start = is_second * HALF / 16;
    for (int i = 0; i < HALF / 16; i++)
      sent.words[i] = used.words[start + i], sent.words[HALF / 16 + i] = negative.words[start + i];
    const float sum = is_second ? second : first;
    mean = sum > 0 ? sum / count_of(sent.words) : 0, marks = HAS_ZEROS + is_second;
  }
  int scale = (((M)all(factor * mean))[0] >> 16 & SCALE_BITS) | marks;
  if (!(factor * (first + second) < __builtin_inff())) sent = {}, scale = 0;
  __builtin_memcpy(code, &sent, sizeof sent);
  code[32] = scale & 255, code[33] = scale >> 8;
}

// Call `work(own, shared, offset of the code)` for each block. The last one gets copies that are padded with zeros.
template <class Work> INLINE void each_block(float *own, float *shared, i64 size, Work work) {
  float padded[2][BLOCK];
  for (i64 start = 0; start < size; start += BLOCK) {
    const i64 count = size - start;
    float *x = own + start, *y = shared + start;
    if (count < BLOCK) {
      for (int i = 0; i < BLOCK; i++) padded[0][i] = i < count ? x[i] : 0, padded[1][i] = i < count ? y[i] : 0;
      x = padded[0], y = padded[1];
    }
    work(x, y, start / BLOCK * BLOCK_BYTES);
    if (count < BLOCK)
      for (int i = 0; i < count; i += LANES)
        save(own + start + i, load(x + i), count - i), save(shared + start + i, load(y + i), count - i);
  }
}

}  // namespace

extern "C" void manyhands_encode_progress(float *own, float *shared, i64 size, const uint8_t *const *unmerged,
                                          i64 count, uint8_t *out, float factor, float added) {
  each_block(own, shared, size, [&](float *x, const float *y, i64 offset) {
    V progress[VECTORS];
    UNROLL for (int i = 0; i < VECTORS; i++) progress[i] = load(x + i * LANES) - load(y + i * LANES);
    for (i64 code = 0; code < count; code++) add_code(progress, unmerged[code] + offset, -1);
    encode(progress, factor, out + offset);
    if (added == 0) return;
    V moved[VECTORS];
    UNROLL for (int i = 0; i < VECTORS; i++) moved[i] = load(x + i * LANES);
    add_code(moved, out + offset, added);
    UNROLL for (int i = 0; i < VECTORS; i++) save(x + i * LANES, moved[i]);
  });
}

extern "C" void manyhands_merge_progress(float *own, float *shared, i64 size, const uint8_t *sent,
                                         const uint8_t *const *codes, const float *shares, i64 count) {
  each_block(own, shared, size, [&](float *x, float *y, i64 offset) {
    V sums[VECTORS];
    UNROLL for (V &sum : sums) sum = V{};
    for (i64 code = 0; code < count; code++) add_code(sums, codes[code] + offset, shares[code]);
    UNROLL for (int i = 0; i < VECTORS; i++) save(y + i * LANES, load(y + i * LANES) + sums[i]);
    add_code(sums, sent + offset, -1);
    UNROLL for (int i = 0; i < VECTORS; i++) save(x + i * LANES, load(x + i * LANES) + sums[i]);
  });
}
