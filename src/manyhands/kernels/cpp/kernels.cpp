// The gradient of a small network on one core: a batch forwards and backwards in one call, without any library.
// manyhands_train also takes the steps of stochastic gradient descent, on any number of batches.
// manyhands_outputs computes only forwards, for evaluations.
//
// Activations are stored as [channels, rows, columns, samples], so that all vectors run over samples, whatever the
// shapes.
#include "descent.h"

enum Kind : i64 { CONVOLUTION, LINEAR, POOLING, RELU, DROPOUT };

struct Layer {                         // a row of the table in layer_table.py
  i64 kind, x, y;                      // x and y: where inputs and outputs start, in numbers per sample
  i64 channels, height, width;         // of the inputs
  i64 outputs, rows, columns;          // of the outputs
  i64 kernel, padding, columns_first;  // the last: which of two equal maxima in a window is the first
  i64 weight, bias;                    // where they start in the vector of weights; no bias: -1

  i64 inputs_size() const { return channels * height * width; }
  i64 outputs_size() const { return outputs * rows * columns; }
};

// ---- sums of products

struct Box { i64 channel, row, column; };  // how many there are, or their distances in memory

struct Taps { const float *at; Box step; };  // one factor of all products in a sum

// out[o, :] = (out[o, :] +) bias[o] + the sum over all taps of w[o, tap] * x[tap, :], for O outputs and N vectors
template <int O, int N>
static inline void tile(float *out, i64 plane, i64 length, Taps x, Taps w, i64 next, Box taps, const float *bias,
                        bool add) {
  V sum[O][N];
  UNROLL for (int o = 0; o < O; o++) UNROLL for (int n = 0; n < N; n++) sum[o][n] = all(bias ? bias[o] : 0.0f);
  for (i64 c = 0; c < taps.channel; c++)
    for (i64 r = 0; r < taps.row; r++) {
      const float *from = x.at + c * x.step.channel + r * x.step.row, *by = w.at + c * w.step.channel + r * w.step.row;
      for (i64 k = 0; k < taps.column; k++, from += x.step.column, by += w.step.column) {
        V v[N];
        UNROLL for (int n = 0; n < N; n++) v[n] = load(from + n * LANES);
        UNROLL for (int o = 0; o < O; o++) {
          const V factor = all(by[o * next]);
          UNROLL for (int n = 0; n < N; n++) sum[o][n] = fma(factor, v[n], sum[o][n]);
        }
      }
    }
  UNROLL for (int o = 0; o < O; o++) {
    float *to = out + o * plane;
    if (length >= N * LANES) {
      UNROLL for (int n = 0; n < N; n++) save(to + n * LANES, add ? load(to + n * LANES) + sum[o][n] : sum[o][n]);
    } else {
      for (i64 i = 0; i < length; i++) to[i] = add ? to[i] + sum[o][0][i] : sum[o][0][i];
    }
  }
}

template <int N>
static inline void tiles(float *out, i64 plane, i64 outputs, i64 length, Taps x, Taps w, i64 next, Box taps,
                         const float *bias, bool add) {
  for (i64 o = 0, done; o < outputs; o += done) {
    const i64 left = outputs - o;
    float *to = out + o * plane;
    const Taps by = {w.at + o * next, w.step};
    const float *b = bias ? bias + o : nullptr;
    if (left >= TALL) tile<TALL, N>(to, plane, length, x, by, next, taps, b, add), done = TALL;
    else if (left >= 6) tile<6, N>(to, plane, length, x, by, next, taps, b, add), done = 6;
    else if (left >= 4) tile<4, N>(to, plane, length, x, by, next, taps, b, add), done = 4;
    else if (left >= 2) tile<2, N>(to, plane, length, x, by, next, taps, b, add), done = 2;
    else tile<1, N>(to, plane, length, x, by, next, taps, b, add), done = 1;
  }
}

// The same for any number of outputs, and vectors of any length. x can be read up to the next multiple of LANES.
OUT_OF_LINE static void multiply(float *out, i64 plane, i64 outputs, i64 length, Taps x, Taps w, i64 next, Box taps,
                                 const float *bias, bool add) {
  i64 i = 0;
  for (; i + WIDE * LANES <= length; i += WIDE * LANES)
    tiles<WIDE>(out + i, plane, outputs, length - i, {x.at + i, x.step}, w, next, taps, bias, add);
  for (; i < length; i += LANES)
    tiles<1>(out + i, plane, outputs, length - i, {x.at + i, x.step}, w, next, taps, bias, add);
}

// Images out [outputs, rows, columns, n] from x [channels, height, width, n]. Taps outside the image are skipped.
static void convolve(float *out, Box size, const float *x, Box from, i64 kernel, i64 padding, Taps w, i64 next,
                     const float *bias, i64 n) {
  const Box step = {from.row * from.column * n, from.column * n, n};
  for (i64 r = 0; r < size.row; r++)
    for (i64 c = 0; c < size.column; c++) {
      const i64 top = larger(padding - r, 0), bottom = smaller(from.row + padding - r, kernel);
      const i64 left = larger(padding - c, 0), right = smaller(from.column + padding - c, kernel);
      multiply(out + (r * size.column + c) * n, size.row * size.column * n, size.channel, n,
               {x + (r + top - padding) * step.row + (c + left - padding) * n, step},
               {w.at + top * w.step.row + left * w.step.column, w.step}, next,
               {from.channel, bottom - top, right - left}, bias, false);
    }
}

// parts[o, t] += the sum over rows, columns and samples of d[o, :, :] * x[:, t + :], for O outputs and T neighbouring
// taps. Each sum has 16 parts.
template <int O, int T>
static inline void dot(float *parts, i64 next, const float *d, i64 plane, i64 rows, i64 row, const float *x, i64 xrow,
                       i64 n) {
  for (int part = 0; part < 16; part += LANES) {
    float *own = parts + part;
    V sum[O][T];
    UNROLL for (int o = 0; o < O; o++) UNROLL for (int t = 0; t < T; t++) sum[o][t] = load(own + o * next + t * 16);
    for (i64 r = 0; r < rows; r++)
      for (i64 i = part; i < row; i += 16) {
        V v[T];
        UNROLL for (int t = 0; t < T; t++) v[t] = load(x + r * xrow + t * n + i);
        UNROLL for (int o = 0; o < O; o++) {
          const V slope = load(d + o * plane + r * row + i);
          UNROLL for (int t = 0; t < T; t++) sum[o][t] = fma(slope, v[t], sum[o][t]);
        }
      }
    UNROLL for (int o = 0; o < O; o++) UNROLL for (int t = 0; t < T; t++) save(own + o * next + t * 16, sum[o][t]);
  }
}

// ---- layers

// to[i, sample] = from[sample, i]. The last samples repeat the first one: what they give has no weight in any sum, but
// must be finite if that of the others is.
static void samples_last(float *to, const float *from, i64 size, i64 count, i64 n) {
  for (i64 start = 0; start < n; start += LANES) {
    const float *sample[LANES];
    for (int s = 0; s < LANES; s++) sample[s] = from + (start + s < count ? start + s : 0) * size;
    i64 i = 0;
    for (; i + LANES <= size; i += LANES) {
      V square[LANES];
      UNROLL for (int s = 0; s < LANES; s++) square[s] = load(sample[s] + i);
      transpose(square);
      UNROLL for (int j = 0; j < LANES; j++) save(to + (i + j) * n + start, square[j]);
    }
    for (; i < size; i++)
      for (int s = 0; s < LANES; s++) to[i * n + start + s] = sample[s][i];
  }
}

static void samples_first(float *to, const float *from, i64 size, i64 n) {
  for (i64 start = 0; start < size; start += 16)
    for (i64 s = 0; s < n; s++)
      for (i64 i = start; i < smaller(start + 16, size); i++) to[s * size + i] = from[i * n + s];
}

// The gradient of the weights of O outputs of a convolution, from images x with rows of `xrow` numbers
template <int O>
OUT_OF_LINE static void weights_of(const Layer &l, float *gradient, const float *x, i64 height, i64 xrow,
                                   const float *d, float *parts, i64 n) {
  const i64 k = l.kernel, each = l.channels * k * k, row = l.columns * n, plane = l.rows * row;
  const i64 band = larger(1024 / row, 1);  // rows at a time, so few that they stay in the cache
  clear(parts, O * each * 16);
  for (i64 top = 0; top < l.rows; top += band)
    for (i64 c = 0; c < l.channels; c++)
      for (i64 r = 0; r < k; r++) {
        const i64 rows = smaller(band, l.rows - top);
        const float *from = x + (c * height + r + top) * xrow, *by = d + top * row;
        float *to = parts + (c * k + r) * k * 16;
        i64 t = 0;
        if constexpr (O * 5 <= SUMS)
          for (; t + 5 <= k; t += 5) dot<O, 5>(to + t * 16, each * 16, by, plane, rows, row, from + t * n, xrow, n);
        for (; t + 3 <= k; t += 3) dot<O, 3>(to + t * 16, each * 16, by, plane, rows, row, from + t * n, xrow, n);
        for (; t < k; t++) dot<O, 1>(to + t * 16, each * 16, by, plane, rows, row, from + t * n, xrow, n);
      }
  for (i64 i = 0; i < O * each; i++) gradient[i] += total(parts + i * 16);
}

static void weights(const Layer &l, float *gradient, const float *x, const float *d, float *scratch, i64 n) {
  const i64 k = l.kernel, p = l.padding, height = l.height + 2 * p, row = (l.width + 2 * p) * n;
  if (p) {
    float *to = scratch;
    scratch += l.channels * height * row;
    clear(to, l.channels * height * row);
    for (i64 c = 0; c < l.channels; c++)
      for (i64 r = 0; r < l.height; r++)
        for (i64 i = 0; i < l.width * n; i += LANES)
          save(to + (c * height + r + p) * row + p * n + i, load(x + (c * l.height + r) * l.width * n + i));
    x = to;
  }
  const i64 plane = l.rows * l.columns * n, each = l.channels * k * k;
  i64 o = 0;
  for (; k % 5 && o + SUMS / 3 <= l.outputs; o += SUMS / 3)
    weights_of<SUMS / 3>(l, gradient + o * each, x, height, row, d + o * plane, scratch, n);
  for (; o + SUMS / 5 <= l.outputs; o += SUMS / 5)
    weights_of<SUMS / 5>(l, gradient + o * each, x, height, row, d + o * plane, scratch, n);
  for (; o < l.outputs; o++) weights_of<1>(l, gradient + o * each, x, height, row, d + o * plane, scratch, n);
}

static void bias(const Layer &l, float *gradient, const float *d, i64 n) {
  for (i64 o = 0; l.bias >= 0 && o < l.outputs; o++, d += l.rows * l.columns * n) {
    float parts[16] = {};
    for (i64 i = 0; i < l.rows * l.columns * n; i += 16)
      for (int part = 0; part < 16; part++) parts[part] += d[i + part];
    gradient[l.bias + o] += total(parts);
  }
}

// Without dx: the maximum of each window of x, y. With it: the gradient d goes to the first of the largest numbers.
// K: the size of the windows if it is known when compiling, otherwise 0.
template <int K>
static void pool_windows(const Layer &l, const float *x, float *y, const float *d, float *dx, i64 n) {
  const i64 k = K ? K : l.kernel, row = l.width * n;
  const i64 outer = l.columns_first ? n : row, inner = l.columns_first ? row : n;
  if (dx && (l.height % k || l.width % k)) clear(dx, l.inputs_size() * n);
  for (i64 c = 0, out = 0; c < l.outputs; c++)
    for (i64 r = 0; r < l.rows; r++)
      for (i64 column = 0; column < l.columns; column++)
        for (i64 s = 0; s < n; s += LANES, out += LANES) {
          const i64 window = (c * l.height + r * k) * row + column * k * n + s;
          V top = load(x + window);
          UNROLL for (i64 tap = 1; tap < k * k; tap++) {
            const V v = load(x + window + tap / k * outer + tap % k * inner);
            top = ((v > top) | (v != v)) ? v : top;  // NaN stays NaN
          }
          if (!dx) {
            save(y + out, top);
            continue;
          }
          V slope = load(d + out);
          UNROLL for (i64 tap = 0; tap < k * k; tap++) {
            const i64 at = window + tap / k * outer + tap % k * inner;
            const M hit = load(x + at) == top;
            save(dx + at, hit ? slope : V{});
            slope = hit ? V{} : slope;
          }
        }
}

static void pool(const Layer &l, const float *x, float *y, const float *d, float *dx, i64 n) {
  (l.kernel == 2 ? pool_windows<2> : pool_windows<0>)(l, x, y, d, dx, n);  // the usual size needs no divisions
}

static void relu(float *x, i64 size) {
  for (i64 i = 0; i < size; i += LANES) save(x + i, load(x + i) < 0.0f ? V{} : load(x + i));  // NaN stays NaN
}

static void relu_back(float *d, const float *y, i64 size) {
  for (i64 i = 0; i < size; i += LANES) save(d + i, load(y + i) > 0.0f ? load(d + i) : V{});
}

static void drop(float *x, const float *mask, i64 size, i64 count, float *scratch, i64 n) {
  samples_last(scratch, mask, size, count, n);
  for (i64 i = 0; i < size * n; i += LANES) save(x + i, load(x + i) * load(scratch + i));
}

// ---- the loss

// The sum of the samples' cross-entropy, from logits z [classes, n]; and d, `share` times its gradient
static double cross_entropy(const float *z, float *d, i64 classes, const i64 *targets, i64 count, i64 n,
                            float smoothing, float share) {
  double loss = 0;
  for (i64 start = 0; start < n; start += LANES) {
    M target;
    V weight, top = load(z + start), sum = {}, mean = {}, wanted = {};
    for (int s = 0; s < LANES; s++) {
      target[s] = start + s < count ? targets[start + s] : targets[0];
      weight[s] = start + s < count ? share : 0.0f;
    }
    for (i64 i = n; i < classes * n; i += n) top = load(z + i + start) > top ? load(z + i + start) : top;
    for (i64 c = 0; c < classes; c++) {
      const V lower = load(z + c * n + start) - top, power = exp(lower);
      save(d + c * n + start, power);
      sum += power;
      if (smoothing) mean += lower / (float)classes;
      wanted = target == (int32_t)c ? lower : wanted;
    }
    const V each = log(sum) - wanted * (1 - smoothing) - mean * smoothing;
    for (int s = 0; s < LANES && start + s < count; s++) loss += each[s];
    for (i64 c = 0; c < classes; c++) {
      const V aim = (target == (int32_t)c ? all(1 - smoothing) : V{}) + smoothing / classes;
      save(d + c * n + start, (load(d + c * n + start) / sum - aim) * weight);
    }
  }
  return loss;
}

// ---- the network

// Compute all activations of `count` samples, from number `start` on. Without masks, nothing is dropped.
static void forward(const Layer *layers, i64 depth, const float *model, const float *inputs, i64 start, i64 count,
                    const float *const *masks, float *arena, float *scratch, i64 n) {
  samples_last(arena, inputs + start * layers->inputs_size(), layers->inputs_size(), count, n);
  for (const Layer *l = layers; l < layers + depth; l++) {
    const float *w = model + l->weight, *b = l->bias < 0 ? nullptr : model + l->bias;
    const i64 k = l->kernel, size = l->inputs_size();
    float *x = arena + l->x * n, *y = arena + l->y * n;
    switch (l->kind) {
      case CONVOLUTION:
        convolve(y, {l->outputs, l->rows, l->columns}, x, {l->channels, l->height, l->width}, k, l->padding,
                 {w, {k * k, k, 1}}, l->channels * k * k, b, n);
        break;
      case LINEAR: multiply(y, n, l->outputs, n, {x, {0, 0, n}}, {w, {0, 0, 1}}, size, {1, 1, size}, b, false); break;
      case POOLING: pool(*l, x, y, nullptr, nullptr, n); break;
      case RELU: relu(y, size * n); break;
      case DROPOUT:
        if (masks) drop(y, masks[l->weight] + start * size, size, count, scratch, n);
        break;
    }
  }
}

// Write the outputs of the last layer, [samples, classes], as in evaluation mode. The arena has room for 32 samples.
extern "C" void manyhands_outputs(const Layer *layers, i64 depth, const float *model, const float *inputs,
                                  float *outputs, i64 samples, float *arena) {
  const i64 classes = layers[depth - 1].outputs_size(), together = WIDE * LANES;  // more would leave the cache sooner
  for (i64 start = 0; start < samples; start += together) {
    const i64 count = smaller(samples - start, together), n = pieces(count, LANES) * LANES;
    forward(layers, depth, model, inputs, start, count, nullptr, arena, nullptr, n);
    const float *logits = arena + layers[depth - 1].y * n;
    for (i64 s = 0; s < count; s++)
      for (i64 c = 0; c < classes; c++) outputs[(start + s) * classes + c] = logits[c * n + s];
  }
}

// Add the gradient of a batch, which is `share` times the sum over its samples, and return the loss in the same way.
//
// numbers: of all activations, per sample. inputs: [samples, channels, height, width]. masks: one for each dropout, in
// the shape of its outputs. At most `together` samples, a multiple of 16, are computed at once. native.py allocates
// the arena.
extern "C" float manyhands_gradient(const Layer *layers, i64 depth, i64 numbers, const float *model, float *gradient,
                                    const float *inputs, const i64 *targets, i64 samples, float share, float smoothing,
                                    const float *const *masks, float *arena, i64 together) {
  double loss = 0;
  for (i64 start = 0; start < samples; start += together) {
    const i64 count = smaller(samples - start, together), n = (count + 15) / 16 * 16;
    float *slopes = arena + numbers * n, *scratch = slopes + numbers * n;
    forward(layers, depth, model, inputs, start, count, masks, arena, scratch, n);
    const i64 logits = layers[depth - 1].y * n, classes = layers[depth - 1].outputs;
    loss += cross_entropy(arena + logits, slopes + logits, classes, targets + start, count, n, smoothing, share);
    for (const Layer *l = layers + depth - 1; l >= layers; l--) {
      const float *w = model + l->weight;
      const i64 k = l->kernel, size = l->inputs_size();
      float *x = arena + l->x * n, *y = arena + l->y * n, *dx = slopes + l->x * n, *dy = slopes + l->y * n;
      switch (l->kind) {
        case CONVOLUTION:
          weights(*l, gradient + l->weight, x, dy, scratch, n);
          bias(*l, gradient, dy, n);
          if (l->x)  // the first layer needs no gradient of its inputs
            convolve(dx, {l->channels, l->height, l->width}, dy, {l->outputs, l->rows, l->columns}, k,
                     k - 1 - l->padding, {w + k * k - 1, {l->channels * k * k, -k, -1}}, k * k, nullptr, n);
          break;
        case LINEAR: {
          const bool given = l == layers && size % LANES == 0;  // as samples, and in whole vectors
          if (!given) samples_first(scratch, x, size, n);
          multiply(gradient + l->weight, size, l->outputs, size,
                   {given ? inputs + start * size : scratch, {0, 0, size}}, {dy, {0, 0, 1}}, n,
                   {1, 1, given ? count : n}, nullptr, true);
          bias(*l, gradient, dy, n);
          if (l->x) multiply(dx, n, size, n, {dy, {0, 0, n}}, {w, {0, 0, size}}, 1, {1, 1, l->outputs}, nullptr, false);
          break;
        }
        case POOLING: pool(*l, x, nullptr, dy, dx, n); break;
        case RELU: relu_back(dy, y, size * n); break;
        case DROPOUT: drop(dy, masks[l->weight] + start * size, size, count, scratch, n); break;
      }
    }
  }
  return (float)loss * share;  // infinite if the sum is too large for a float, as in PyTorch
}

// ---- steps

struct Samples { float *inputs; i64 *targets, count; };

// Copy the samples at some rows; false if one of these does not exist
static bool gather(const Samples &to, const Samples &from, const i64 *rows, i64 count, i64 size) {
  for (i64 s = 0; s < count; s++) {
    if (rows[s] < 0 || rows[s] >= from.count) return false;
    to.targets[s] = from.targets[rows[s]];
  }
  for (i64 start = 0; start < count; start += 16)  // several rows in turns, so that their waits for the memory overlap
    for (i64 i = 0; i < size; i += LANES)
      for (i64 s = start; s < smaller(start + 16, count); s++)
        save(to.inputs + s * size + i, load(from.inputs + rows[s] * size + i, size - i), size - i);
  return true;
}

// Take a step on each of some batches of `data`, whose rows follow each other, until a loss is not finite. Writes the
// losses and returns how many there are, or 0 if a row does not exist. `batch` has room for the largest one. The
// gradient must be 0. Dropout is impossible.
extern "C" i64 manyhands_train(const Layer *layers, i64 depth, i64 numbers, float *model, float *gradient, i64 size,
                               const Samples *data, const Samples *batch, const i64 *rows, const i64 *sizes, i64 steps,
                               float smoothing, const Descent *by, float *losses, float *arena, i64 together) {
  for (i64 step = 0; step < steps; rows += sizes[step++]) {
    const i64 samples = sizes[step];
    if (!gather(*batch, *data, rows, samples, layers->inputs_size())) return 0;
    losses[step] = manyhands_gradient(layers, depth, numbers, model, gradient, batch->inputs, batch->targets, samples,
                                      (float)(1.0 / (double)samples), smoothing, nullptr, arena, together);
    if (losses[step] - losses[step] != 0.0f) return step + 1;
    descend<true>(*by, model, gradient, 0, size);
  }
  return steps;
}
