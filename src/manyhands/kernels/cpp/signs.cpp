// The code of streaming-sgd, in one pass through memory. `updates/signs.py` describes it, and gives the same bits.
#include "vectors.h"

struct Exchange {
  i64 size, workers, unmerged_count;
  float *shared;
  const uint8_t *sent;  // null if nothing has arrived
  uint8_t *out;         // null if nothing leaves
  float *const *own;    // vectors of these `sizes`
  const uint8_t *const *codes, *const *unmerged;
  const i64 *sizes;
  const float *shares;
  float factor, added;
};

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

INLINE int scale_of(const uint8_t *code) { return code[32] | code[33] << 8; }

// Add a factor times the numbers of a block's code.
INLINE void add_code(V *sums, const uint8_t *code, float factor) {
  Bits bits;
  __builtin_memcpy(&bits, code, sizeof bits);
  const int scale = scale_of(code);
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
  for (int i = 0; i < HALF / 16; i++) count += __builtin_popcount(words[i]);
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

// Whether any worker has sent progress for a block. If not, as in unused rows of an embedding, it is only read.
INLINE bool has_news(const Exchange &e, i64 offset) {
  int scales = scale_of(e.sent + offset);
  for (i64 code = 0; code < e.workers; code++) scales |= scale_of(e.codes[code] + offset);
  return scales & SCALE_BITS;
}

// Merge and encode one block, whose codes begin at `offset`.
OUT_OF_LINE void exchange_block(const Exchange &e, float *own, float *shared, i64 offset) {
  V sums[VECTORS];
  if (e.sent && has_news(e, offset)) {
    UNROLL for (V &sum : sums) sum = V{};
    for (i64 code = 0; code < e.workers; code++) add_code(sums, e.codes[code] + offset, -e.shares[code]);
    UNROLL for (int i = 0; i < VECTORS; i++) save(shared + i * LANES, load(shared + i * LANES) - sums[i]);
    add_code(sums, e.sent + offset, 1);
    UNROLL for (int i = 0; i < VECTORS; i++) save(own + i * LANES, load(own + i * LANES) - sums[i]);
  }
  if (!e.out) return;
  UNROLL for (int i = 0; i < VECTORS; i++) sums[i] = load(own + i * LANES) - load(shared + i * LANES);
  for (i64 code = 0; code < e.unmerged_count; code++) add_code(sums, e.unmerged[code] + offset, -1);
  encode(sums, e.factor, e.out + offset);
  if (e.added == 0 || !(scale_of(e.out + offset) & SCALE_BITS)) return;
  UNROLL for (int i = 0; i < VECTORS; i++) sums[i] = load(own + i * LANES);
  add_code(sums, e.out + offset, e.added);
  UNROLL for (int i = 0; i < VECTORS; i++) save(own + i * LANES, sums[i]);
}

// Walks through the own weights, from one vector to the next.
struct Cursor {
  float *const *vector;
  const i64 *size;
  i64 place = 0;

  float *next() {
    while (place == *size) vector++, size++, place = 0;
    return *vector + place++;
  }
};

}  // namespace

extern "C" void manyhands_exchange_progress(const Exchange &e) {
  enum { AHEAD = 2 * BLOCK };  // a block computes for so long that the processor stops fetching by itself
  Cursor own = {e.own, e.sizes};
  for (i64 start = 0, offset = 0; start < e.size; start += BLOCK, offset += BLOCK_BYTES) {
    float *shared = e.shared + start;
    if (*own.size - own.place >= BLOCK) {
      float *block = *own.vector + own.place;
      UNROLL for (int i = AHEAD; i < AHEAD + BLOCK; i += 16)
        __builtin_prefetch(block + i), __builtin_prefetch(shared + i);
      exchange_block(e, block, shared, offset);
      own.place += BLOCK;
      continue;
    }
    // The block spans several vectors, or is the last one. It gets copies, which are padded with zeros.
    const i64 count = smaller(BLOCK, e.size - start);
    float *places[BLOCK], own_copy[BLOCK], shared_copy[BLOCK];
    clear(own_copy, BLOCK), clear(shared_copy, BLOCK);
    for (i64 i = 0; i < count; i++) own_copy[i] = *(places[i] = own.next()), shared_copy[i] = shared[i];
    exchange_block(e, own_copy, shared_copy, offset);
    for (i64 i = 0; i < count; i++) *places[i] = own_copy[i], shared[i] = shared_copy[i];
  }
}
