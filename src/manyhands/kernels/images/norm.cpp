// Batch norm and group norm, with the sum and the ReLU that often follow: y = relu(norm(x) + other).
#include "../cpp/team.h"

struct Norm {                   // as in norm.py
  i64 samples, pixels, channels;
  i64 groups;                   // 0: batch norm
  i64 measures;                 // whether the moments are those of x, and not the running ones
  double epsilon, momentum;
  float *running_mean, *running_variance;  // may be null
  float *moments;               // [2, channels]: the mean and 1 / deviation; with groups, for each sample
  float *x, *gain, *bias;
  float *other, *y;             // the first may be null
  uint16_t *passed;             // a bit for each number that the ReLU lets through; null without a ReLU
  float *dy, *dx, *dgain, *dbias, *dother;  // the last may be null

  i64 start(i64 sample) const { return sample * pixels * channels; }
  i64 moments_of(i64 sample) const { return groups ? 2 * sample * channels : 0; }
};

namespace {

enum { RUN = 8, AHEAD = 1024 };  // pixels that are added in float32; floats that are fetched before they are needed
typedef double Doubles __attribute__((vector_size(2 * sizeof(V)), aligned(8), may_alias));
#define WIDENED(v) __builtin_convertvector(v, Doubles)

// Two sums for each channel and each share of the samples, in the team's memory. Groups need each sample by itself.
struct Sums {
  const Norm &n;
  double *at;
  const i64 most = n.groups ? 1 : pieces(256, n.pixels), shares = pieces(n.samples, most);

  i64 floats() const { return 4 * shares * n.channels; }
  double *operator[](i64 share) const { return at + 2 * share * n.channels; }
  Range pixels(i64 share) const { return Range{0, n.samples * n.pixels}.piece(share, most * n.pixels); }

  // add(share, run of pixels, channel, first sums, second sums) adds one vector of channels.
  template <class Add> void compute(const Team &team, const Add &add) const {
    team.run(shares, [&](i64 share, float *) {
      double *own = (*this)[share];
      clear((float *)own, 4 * n.channels);
      const Range all = pixels(share);
      PIECES(run, all, RUN)
        for (i64 c = 0; c < n.channels; c += LANES)
          add(share, run, c, *(Doubles *)(own + c), *(Doubles *)(own + n.channels + c));
    });
  }
  void add_to_first() const {
    for (i64 share = 1; share < shares; share++)
      for (i64 c = 0; c < 2 * n.channels; c += LANES) *(Doubles *)(at + c) += *(Doubles *)((*this)[share] + c);
  }
  // visit(share, channels, count of numbers) for each set of numbers that is normalised together
  template <class Visit> void for_each_set(const Visit &visit) const {
    if (!n.groups) add_to_first();
    const i64 size = n.groups ? n.channels / n.groups : 1, count = n.pixels * (n.groups ? size : n.samples);
    for (i64 share = 0; share < (n.groups ? shares : 1); share++)
      for (i64 c = 0; c < n.channels; c += size) visit(share, Range{c, size}, (double)count);
  }
};

INLINE V before_relu(const Norm &n, i64 i) {  // the gradient
  static const int32_t BITS[PANEL] = {1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 8192, 16384, 32768};
  if (!n.passed) return load(n.dy + i);
  const M own = (M)load((const float *)BITS + (uint64_t)i % PANEL);
  return (own & (int32_t)n.passed[(uint64_t)i / PANEL]) != 0 ? load(n.dy + i) : V{};
}

void measure(const Team &team, const Norm n, const Sums &sums) {
  const i64 ahead = larger(AHEAD, RUN * n.channels);
  sums.compute(team, [&](i64, Range run, i64 c, Doubles &values, Doubles &squares) {
    const float *x = n.x + run.first * n.channels + c;
    const V origin = load(x);  // small differences from a large mean keep their digits
    V sum = {}, square = {};
    for (i64 p = 0; p < run.size; p++, x += n.channels) {
      __builtin_prefetch(x + ahead, 0, 2);
      const V difference = load(x) - origin;
      sum += difference, square = fma(difference, difference, square);
    }
    const Doubles whole = WIDENED(origin) * (double)run.size + WIDENED(sum);
    values += whole, squares += WIDENED(square) + WIDENED(origin) * (whole + WIDENED(sum));
  });
  sums.for_each_set([&](i64 share, Range set, double count) {
    double sum = 0, square = 0;
    for (i64 c = set.first; c < set.end(); c++) sum += sums[share][c], square += sums[share][n.channels + c];
    const double mean = sum / count, excess = square / count - mean * mean, variance = excess < 0 ? 0 : excess;
    float *moments = n.moments + n.moments_of(share);
    for (i64 c = set.first; c < set.end(); c++) moments[c] = mean, moments[n.channels + c] = variance;
    const auto follow = [&](float &running, double now) { running = (1 - n.momentum) * running + n.momentum * now; };
    if (n.running_mean) follow(n.running_mean[set.first], mean);
    if (n.running_variance) follow(n.running_variance[set.first], variance * count / (count - 1));
  });
}

}  // namespace

// Write the moments, and update the running ones.
extern "C" bool manyhands_moments(Team *team, const Norm *norm) {
  const Norm &n = *norm;
  const Sums sums{n, (double *)team->memory};
  if (!team->reserve(sums.floats(), 0)) return false;
  if (n.measures) measure(*team, n, sums);
  for (i64 sample = 0; sample < (n.groups ? n.samples : 1); sample++)
    for (i64 c = 0; c < n.channels; c += LANES) {
      float *mean = n.moments + n.moments_of(sample) + c, *scale = mean + n.channels;
      if (!n.measures) save(mean, load(n.running_mean + c));
      save(scale, 1.0f / sqrt(load(n.measures ? scale : n.running_variance + c) + (float)n.epsilon));
    }
  return true;
}

extern "C" bool manyhands_norm(Team *team, const Norm *norm) {
  team->run_in_reverse(norm->samples, [&](i64 sample, float *) {
    const Norm n = *norm;
    const float *mean = n.moments + n.moments_of(sample), *scale = mean + n.channels;
    for (i64 i = n.start(sample); i < n.start(sample + 1);)
      for (i64 c = 0; c < n.channels;) {
        __builtin_prefetch(n.x + i + AHEAD, 0, 2), __builtin_prefetch(n.y + i + AHEAD, 0, 2);
        if (n.other) __builtin_prefetch(n.other + i + AHEAD, 0, 2);
        int stopped = 0;
        UNROLL for (int lane = 0; lane < PANEL; lane += LANES, c += LANES, i += LANES) {
          V y = fma(load(n.x + i) - load(mean + c), load(scale + c) * load(n.gain + c), load(n.bias + c));
          if (n.other) y += load(n.other + i);
          if (n.passed) stopped |= bits(y <= 0) << lane, y = y <= 0 ? V{} : y;  // NaN stays
          save(n.y + i, y);
        }
        if (n.passed) n.passed[(uint64_t)i / PANEL - 1] = ~stopped;
      }
  });
  return true;
}

// With z = (x - mean) / deviation and g = gain * dy: dx = (g - mean(g) - z * mean(g * z)) / deviation.
extern "C" bool manyhands_norm_backward(Team *team, const Norm *norm) {
  const Norm n = *norm;
  const Sums sums{n, (double *)team->memory};
  if (!team->reserve(sums.floats() + n.moments_of(n.samples - 1) + 2 * n.channels, 0)) return false;
  const i64 ahead = larger(AHEAD, RUN * n.channels);
  sums.compute(*team, [&](i64 share, Range run, i64 c, Doubles &dbias, Doubles &dgain) {
    const float *moments = n.moments + n.moments_of(share) + c;
    V sum = {}, product = {};
    for (i64 p = 0, i = run.first * n.channels + c; p < run.size; p++, i += n.channels) {
      __builtin_prefetch(n.x + i + ahead, 0, 2), __builtin_prefetch(n.dy + i + ahead, 0, 2);
      const V dy = before_relu(n, i);
      sum += dy, product = fma(dy, load(n.x + i) - load(moments), product);
    }
    dbias += WIDENED(sum), dgain += WIDENED(product * load(moments + n.channels));
  });
  float *means = team->memory + sums.floats();  // of g and g * z, laid out as the moments
  sums.for_each_set([&](i64 share, Range set, double count) {
    for (i64 which = 0; which < 2 * n.channels; which += n.channels) {
      double sum = 0;
      for (i64 c = set.first; c < set.end() && n.measures; c++) sum += n.gain[c] * sums[share][which + c];
      for (i64 c = set.first; c < set.end(); c++) means[n.moments_of(share) + which + c] = sum / count;
    }
  });
  if (n.groups) sums.add_to_first();
  for (i64 c = 0; c < n.channels; c++) n.dbias[c] = sums[0][c], n.dgain[c] = sums[0][n.channels + c];
  team->run_in_reverse(n.samples, [&](i64 sample, float *) {
    const Norm n = *norm;
    const float *mean = n.moments + n.moments_of(sample), *scale = mean + n.channels;
    const float *level = means + n.moments_of(sample), *slope = level + n.channels;
    for (i64 i = n.start(sample); i < n.start(sample + 1);)
      for (i64 c = 0; c < n.channels; c += LANES, i += LANES) {
        __builtin_prefetch(n.x + i + AHEAD, 0, 2), __builtin_prefetch(n.dy + i + AHEAD, 0, 2);
        __builtin_prefetch(n.dx + i + AHEAD, 0, 2);
        const V dy = before_relu(n, i), z = (load(n.x + i) - load(mean + c)) * load(scale + c);
        if (n.dother) __builtin_prefetch(n.dother + i + AHEAD, 0, 2), save(n.dother + i, dy);
        save(n.dx + i, fma(dy, load(n.gain + c), -fma(z, load(slope + c), load(level + c))) * load(scale + c));
      }
  });
  return true;
}
