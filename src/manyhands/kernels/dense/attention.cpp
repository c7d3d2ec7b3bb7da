// Attention and its gradient, for a few queries at a time. The backward pass computes their shares again.
#include "strided.h"

namespace {

struct Attention {  // as in layers.py
  i64 samples, heads, key_heads, queries, keys, width, causal;
  float scale;
  Strided query, key, value, mask;   // the mask is added to the scores, and may be null
  Strided y, log_sums;               // the forward pass writes these
  Strided dy, dquery, dkey, dvalue;  // the backward pass writes the last three
};

enum { BLOCK = 32 };  // queries

// Computes with the keys and values of one head, in the memory of one thread.
class Head {
 public:
  static i64 floats(const Attention &a) {
    const i64 keys = padded(a.keys), width = padded(a.width);
    return 2 * (width + BLOCK) * spread(keys) + 3 * (keys + BLOCK) * spread(width);
  }

  Head(const Attention &a, i64 sample, i64 key_head, float *own) : a(a), sample(sample), key_head(key_head), free(own) {
    pack(keys_transposed, a.key.of(sample, key_head).transposed(), a.width, a.keys);
  }

  void forward(i64 head) {
    const Matrix values = take(keys, width);
    pack(values, a.value.of(sample, key_head), a.keys, a.width);
    PIECES(block, (Range{0, a.queries}), BLOCK) {
      const i64 seen = find_shares(head, block);
      multiply({block.size, seen, width, shares, values, result, {}}, nothing);
      unpack(a.y.of(sample, head).from(block.first, 0), result, block.size, a.width);
    }
  }

  void backward(Range heads) {
    const Matrix plain_keys = take(keys, width), dkeys = take(keys, width), dvalues = take(keys, width);
    const Matrix values_transposed = take(width, keys), dy = take(BLOCK, width), slopes = take(BLOCK, keys);
    pack(plain_keys, a.key.of(sample, key_head), a.keys, a.width);
    pack(values_transposed, a.value.of(sample, key_head).transposed(), a.width, a.keys);
    clear(dkeys.at, 2 * keys * dkeys.stride);  // and dvalues
    for (i64 head = heads.first; head < heads.end(); head++) PIECES(block, (Range{0, a.queries}), BLOCK) {
      const i64 seen = find_shares(head, block);
      pack(dy, a.dy.of(sample, head).from(block.first, 0), block.size, a.width);
      multiply({block.size, width, seen, dy, values_transposed, slopes, {}}, nothing);
      for (i64 r = 0; r < block.size; r++) softmax_back(slopes[r], shares[r], seen);
      multiply({block.size, seen, width, slopes, plain_keys, result, {}}, nothing);
      unpack(a.dquery.of(sample, head).from(block.first, 0), result, block.size, a.width);
      multiply_transposed({seen, block.size, width, slopes, queries, dkeys, dkeys}, nothing);
      multiply_transposed({seen, block.size, width, shares, dy, dvalues, dvalues}, nothing);
    }
    unpack(a.dkey.of(sample, key_head), dkeys, a.keys, a.width);
    unpack(a.dvalue.of(sample, key_head), dvalues, a.keys, a.width);
  }

 private:
  const Attention &a;
  const i64 sample, key_head, keys = padded(a.keys), width = padded(a.width);
  float *free;
  const Matrix keys_transposed = take(width, keys), shares = take(BLOCK, keys);
  const Matrix queries = take(BLOCK, width), result = take(BLOCK, width);
  Upcoming nothing{0};

  Matrix take(i64 rows, i64 columns) {
    const Matrix taken{free, spread(columns)};
    free = taken[rows];
    return taken;
  }

  i64 visible(i64 query) const { return a.causal ? smaller(query + 1, a.keys) : a.keys; }

  // Fills `queries` and `shares`; returns the number of columns of the latter.
  i64 find_shares(i64 head, Range block) {
    const i64 seen = padded(visible(block.end() - 1));
    pack(queries, a.query.of(sample, head).from(block.first, 0), block.size, a.width);
    multiply({block.size, width, seen, queries, keys_transposed, shares, {}}, nothing);
    float tops[BLOCK] = {}, sums[BLOCK] = {};
    for (i64 r = 0; r < block.size; r++) {  // separate loops let the processor work on several rows at once
      const float *mask = a.mask.at ? a.mask.of(sample, head).from(block.first + r, 0).at : nullptr;
      tops[r] = finish_scores(shares[r], mask, visible(block.first + r), seen);
    }
    for (i64 r = 0; r < block.size; r++) {
      float *row = shares[r];
      for (i64 i = 0; i < seen; i += LANES) save(row + i, decay(load(row + i) - tops[r]));
      const float sum = sum_of(seen, [&](i64 i) { return load(row + i); });
      sums[r] = sum ? sum : 1;  // a query that sees no key gets zeros, as in PyTorch
    }
    for (i64 r = 0; r < block.size; r++) {
      const float inverse = 1 / sums[r];
      for (i64 i = 0; i < seen; i += LANES) save(shares[r] + i, load(shares[r] + i) * inverse);
    }
    for (i64 r = 0; a.log_sums.at && r < block.size; r += LANES) {
      float *to = a.log_sums.of(sample, head).from(block.first + r, 0).at;
      save(to, load(tops + r) + log(load(sums + r)), block.size - r);
    }
    return seen;
  }

  // Scale and mask the scores of a query. Returns the largest, or 0 if all are hidden.
  float finish_scores(float *scores, const float *mask, i64 count, i64 seen) const {
    const float hidden = -__builtin_inff();
    for (i64 i = 0; i < seen; i += LANES) {
      const V added = mask && i < count ? load(mask + i, count - i) : V{};
      save(scores + i, below(count - i) ? fma(load(scores + i), all(a.scale), added) : all(hidden));
    }
    const float top = maximum(scores, count);
    return top == hidden ? 0 : top;
  }

  // Turn the slopes of a query's shares into those of its scores.
  void softmax_back(float *slopes, const float *row, i64 seen) const {
    const float mean = sum_of(seen, [&](i64 i) { return load(row + i) * load(slopes + i); });
    for (i64 i = 0; i < seen; i += LANES) save(slopes + i, load(row + i) * (load(slopes + i) - mean) * a.scale);
  }
};

}  // namespace

// The backward pass if there is a dy, otherwise the forward pass. Groups of heads may share their keys and values.
extern "C" bool manyhands_attention(Team *team, const Attention *a) {
  if (!team->reserve(0, Head::floats(*a))) return false;
  const i64 group = a->heads / a->key_heads;
  if (a->dy.at)
    team->run(a->samples * a->key_heads, [&](i64 job, float *own) {
      const i64 key_head = job % a->key_heads;
      Head(*a, job / a->key_heads, key_head, own).backward({key_head * group, group});
    });
  else
    team->run(a->samples * a->heads, [&](i64 job, float *own) {
      const i64 head = job % a->heads;
      Head(*a, job / a->heads, head / group, own).forward(head);
    });
  return true;
}
