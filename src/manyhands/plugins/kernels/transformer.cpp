// The gradient of a small transformer: a batch of texts forwards and backwards in one call.
//
// A pass takes a few texts through all operations. Each thread computes its passes in an arena of its own.
//
// Activations are matrices with a row for each token. Rows are padded to whole vectors, and no result depends on the
// padding. The gradient of an activation is called its slope. All slopes are 0 at first: each operation adds to those of
// its inputs, and then clears that of its outputs, so that another activation can have the same memory.
#include "products.h"
#include "tokens.h"

namespace {

enum Kind : i64 { EMBEDDING, POSITIONS, SUM, NORM, LINEAR, ATTENTION, RELU, GELU, TANH_GELU };

struct Operand { i64 values, slopes, stride; };  // where they start in the arena, and the distance between rows

struct Operation {  // a row of the table in transformer_table.py
  i64 kind;
  Operand x, second, third, y;  // the inputs (of attention: queries, keys and values), and the outputs
  i64 inputs, outputs;          // numbers per token
  i64 heads;
  i64 weight, bias;  // where they start in the vector of weights; none: -1
  i64 kept;          // where the backward pass finds what else it needs: in the arena, or among the kept weights
  i64 first_user;    // the first operation that has one of its weights; it may be this one
  double number;     // the epsilon of a norm, or the factor of attention's scores
};

struct Network {
  const Operation *operations;
  i64 depth;
  i64 context, together;  // tokens in a text, and texts that are computed at once
  i64 weights, arena;     // floats in the kept weights of dense layers, and in an arena
  i64 scratch;            // where in the arena any operation may write
  i64 ignored;            // the target that does not count
  i64 by_text;            // whether the loss is a mean of the texts' means, and not a mean over all tokens
  double smoothing;
};

struct Pass {  // over some texts
  const float *model;
  float *gradient, *weights, *arena, *scratch;  // weights: those that dense layers keep
  const i64 *tokens;
  i64 context, rows;

  Matrix values(Operand of) const { return {arena + of.values, of.stride}; }
  Matrix slopes(Operand of) const { return {arena + of.slopes, of.stride}; }
};

// ---- rows and matrices

// Rows whose distance is a large power of two would compete for the same cache lines.
inline i64 stride_for(i64 count) { return padded(count) + (padded(count) % 128 ? 0 : 16); }

inline void add(float *to, V v, i64 count = LANES) { save(to, load(to, count) + v, count); }

inline void add_row(float *to, const float *from, i64 count) {
  for (i64 i = 0; i < count; i += LANES) add(to + i, load(from + i, count - i), count - i);
}

inline void copy_row(float *to, const float *from, i64 count) {  // also fills the last vector of `to`
  for (i64 i = 0; i < count; i += LANES) save(to + i, load(from + i, count - i));
}

OUT_OF_LINE void transpose(Matrix to, Matrix from, i64 rows, i64 columns) {
  typedef float Four __attribute__((vector_size(16), aligned(4), may_alias));
  i64 r = 0;
  for (; r + 4 <= rows; r += 4) {
    const float *a = from[r], *b = from[r + 1], *c = from[r + 2], *d = from[r + 3];
    for (i64 i = 0; i < columns; i++) *(Four *)(to[i] + r) = Four{a[i], b[i], c[i], d[i]};
  }
  for (; r < rows; r++)
    for (i64 i = 0; i < columns; i++) to[i][r] = from[r][i];
}

// ---- products of matrices; the last vector in a row of b is read as a whole

enum { ROWS = LANES == 16 ? 8 : 6 };  // whose sums stay in registers, with WIDE vectors in each

// R rows and N vectors of the product, for as long as there are so many rows; returns how many are done
template <bool TRANSPOSED, int R, int N>
inline i64 blocks(Matrix out, Matrix a, Matrix b, i64 row, i64 rows, i64 inner, i64 columns, bool adds) {
  for (; row + R <= rows; row += R) {
    V sum[R][N];
    UNROLL for (int r = 0; r < R; r++) UNROLL for (int n = 0; n < N; n++) {
      sum[r][n] = V{};
      __builtin_prefetch(out[row + r] + n * LANES, 1);
    }
    const float *factors = TRANSPOSED ? a.at + row : a[row], *vectors = b.at;
    _Pragma("GCC unroll 4") for (i64 k = 0; k < inner; k++, factors += TRANSPOSED ? a.stride : 1, vectors += b.stride) {
      V v[N];
      UNROLL for (int n = 0; n < N; n++) v[n] = load(vectors + n * LANES);
      UNROLL for (int r = 0; r < R; r++) {
        const V factor = all(factors[TRANSPOSED ? r : r * a.stride]);
        UNROLL for (int n = 0; n < N; n++) sum[r][n] = fma(factor, v[n], sum[r][n]);
      }
    }
    const i64 count = N > 1 ? (i64)LANES : columns;
    UNROLL for (int r = 0; r < R; r++) UNROLL for (int n = 0; n < N; n++) {
      float *to = out[row + r] + n * LANES;
      save(to, adds ? load(to, count) + sum[r][n] : sum[r][n], count);
    }
  }
  return row;
}

template <bool TRANSPOSED, int N>
inline void panel(Matrix out, Matrix a, Matrix b, i64 rows, i64 inner, i64 columns, bool adds) {
  i64 row = blocks<TRANSPOSED, ROWS, N>(out, a, b, 0, rows, inner, columns, adds);
  row = blocks<TRANSPOSED, 4, N>(out, a, b, row, rows, inner, columns, adds);
  blocks<TRANSPOSED, 1, N>(out, a, b, row, rows, inner, columns, adds);
}

// out [rows, columns] = (out +) a b, with a [rows, inner] and b [inner, columns]; a may be given as its transpose.
template <bool TRANSPOSED = false>
OUT_OF_LINE void product(Matrix out, Matrix a, Matrix b, i64 rows, i64 inner, i64 columns, bool adds) {
  i64 i = 0;
  for (; i + WIDE * LANES <= columns; i += WIDE * LANES)
    panel<TRANSPOSED, WIDE>(out.from(0, i), a, b.from(0, i), rows, inner, columns - i, adds);
  for (; i < columns; i += LANES) panel<TRANSPOSED, 1>(out.from(0, i), a, b.from(0, i), rows, inner, columns - i, adds);
}

// ---- embeddings and sums

void embed(const Operation &o, const Pass &p) {
  for (i64 r = 0; r < p.rows; r++) {
    const i64 entry = o.kind == POSITIONS ? r % p.context : p.tokens[r];
    copy_row(p.values(o.y)[r], p.model + o.weight + entry * o.outputs, o.outputs);
  }
}

void embed_back(const Operation &o, const Pass &p) {
  for (i64 r = 0; r < p.rows; r++) {
    const i64 entry = o.kind == POSITIONS ? r % p.context : p.tokens[r];
    add_row(p.gradient + o.weight + entry * o.outputs, p.slopes(o.y)[r], o.outputs);
  }
}

void sum(const Operation &o, const Pass &p) {
  const float *a = p.values(o.x).at, *b = p.values(o.second).at;
  float *y = p.values(o.y).at;
  for (i64 i = 0, size = p.rows * o.y.stride; i < size; i += LANES) save(y + i, load(a + i) + load(b + i));
}

void sum_back(const Operation &o, const Pass &p) {
  add_row(p.slopes(o.x).at, p.slopes(o.y).at, p.rows * o.y.stride);
  add_row(p.slopes(o.second).at, p.slopes(o.y).at, p.rows * o.y.stride);
}

// ---- layer norm; it keeps the mean and the inverse of the deviation of each row

void norm(const Operation &o, const Pass &p) {
  const i64 n = o.outputs, rows = p.rows;
  const Matrix x = p.values(o.x), y = p.values(o.y);
  const float *gain = p.model + o.weight, *bias = o.bias < 0 ? nullptr : p.model + o.bias, share = 1.0f / (float)n;
  float *means = p.arena + o.kept, *scales = means + padded(rows);
  for (i64 r = 0; r < rows; r++) means[r] = share * sum_of(n, [&](i64 i) { return load(x[r] + i); });
  for (i64 r = 0; r < rows; r++)
    scales[r] = share * sum_of(n, [&](i64 i) {
      const V deviation = load(x[r] + i) - means[r];
      return deviation * deviation;
    });
  for (i64 r = 0; r < rows; r += LANES) save(scales + r, 1.0f / sqrt(load(scales + r) + (float)o.number));
  for (i64 r = 0; r < rows; r++)
    for (i64 i = 0; i < n; i += LANES) {
      const V standard = (load(x[r] + i) - means[r]) * scales[r];
      save(y[r] + i, fma(standard, load(gain + i, n - i), bias ? load(bias + i, n - i) : V{}));
    }
}

void norm_back(const Operation &o, const Pass &p) {
  const i64 n = o.outputs, rows = p.rows;
  const Matrix x = p.values(o.x), dx = p.slopes(o.x), dy = p.slopes(o.y);
  const float *gain = p.model + o.weight, *means = p.arena + o.kept, *scales = means + padded(rows);
  const float share = 1.0f / (float)n;
  float *of_gain = p.gradient + o.weight, *level = p.scratch, *tilt = level + rows;
  const auto standard = [&](i64 r, i64 i) { return (load(x[r] + i) - means[r]) * scales[r]; };
  const auto slope = [&](i64 r, i64 i) { return load(dy[r] + i) * load(gain + i, n - i); };
  for (i64 r = 0; r < rows; r++) {
    level[r] = share * sum_of(n, [&](i64 i) { return slope(r, i); });
    tilt[r] = share * sum_of(n, [&](i64 i) { return slope(r, i) * standard(r, i); });
  }
  for (i64 i = 0; i < n; i += LANES) {
    V sum = {};
    for (i64 r = 0; r < rows; r++) {
      sum = fma(load(dy[r] + i), standard(r, i), sum);
      add(dx[r] + i, (slope(r, i) - fma(standard(r, i), all(tilt[r]), all(level[r]))) * scales[r]);
    }
    add(of_gain + i, sum, n - i);
  }
}

// ---- dense layers; they keep their weights and the transpose, with padded rows

Matrix weights_of(const Operation &o, float *kept) { return {kept + o.kept, stride_for(o.inputs)}; }

Matrix transposed_weights_of(const Operation &o, float *kept) {
  return {weights_of(o, kept)[o.outputs], stride_for(o.outputs)};
}

void keep_weights(const Operation &o, const float *model, float *kept) {
  const Matrix weights = weights_of(o, kept);
  for (i64 r = 0; r < o.outputs; r++) copy_row(weights[r], model + o.weight + r * o.inputs, o.inputs);
  for (i64 r = 0; r < o.outputs; r += 16)
    transpose(transposed_weights_of(o, kept).from(0, r), weights.from(r, 0), smaller(16, o.outputs - r), o.inputs);
}

void linear(const Operation &o, const Pass &p) {
  const Matrix y = p.values(o.y);
  for (i64 r = 0; o.bias >= 0 && r < p.rows; r++) copy_row(y[r], p.model + o.bias, o.outputs);
  product(y, p.values(o.x), transposed_weights_of(o, p.weights), p.rows, o.inputs, padded(o.outputs), o.bias >= 0);
}

void linear_back(const Operation &o, const Pass &p) {
  const Matrix dy = p.slopes(o.y);
  product<true>({p.gradient + o.weight, o.inputs}, dy, p.values(o.x), o.outputs, p.rows, o.inputs, true);
  product(p.slopes(o.x), dy, weights_of(o, p.weights), p.rows, o.outputs, padded(o.inputs), true);
}

void bias_back(const Operation &o, const Pass &p) {
  const Matrix dy = p.slopes(o.y);
  for (i64 i = 0; i < o.outputs; i += LANES) {
    V sum = {};
    for (i64 r = 0; r < p.rows; r++) sum += load(dy[r] + i);
    add(p.gradient + o.bias + i, sum, o.outputs - i);
  }
}

// ---- activation functions; they keep their derivative

template <Activated function(V)>
void activate(const Operation &o, const Pass &p) {
  const Matrix x = p.values(o.x), y = p.values(o.y), derivatives = {p.arena + o.kept, o.y.stride};
  for (i64 r = 0, rows = p.rows, n = o.outputs; r < rows; r++)
    for (i64 i = 0; i < n; i += LANES) {
      const Activated found = function(load(x[r] + i));
      save(y[r] + i, found.value);
      save(derivatives[r] + i, found.derivative);
    }
}

void activate_back(const Operation &o, const Pass &p) {
  const float *dy = p.slopes(o.y).at, *derivatives = p.arena + o.kept;
  float *dx = p.slopes(o.x).at;
  for (i64 i = 0, size = p.rows * o.y.stride; i < size; i += LANES)
    save(dx + i, fma(load(dy + i), load(derivatives + i), load(dx + i)));
}

// ---- causal attention
//
// It keeps the shares [key, query] of each head, so that vectors run over queries and no sum runs along a vector.
// Queries are taken in blocks of 16, which skip all later keys.

// Of the queries in a vector, from `first` on: turn their scores into shares.
inline void softmax(Matrix scores, i64 first, i64 keys, float factor) {
  V top = load(scores[0]) * factor, sum = {};
  for (i64 k = 1; k < keys; k++) {
    const V score = load(scores[k]) * factor;
    top = (~below(k - first) & (score > top)) ? score : top;
  }
  for (i64 k = 0; k < keys; k++) {
    const V power = below(k - first) ? V{} : decay(load(scores[k]) * factor - top);
    save(scores[k], power);
    sum += power;
  }
  const V inverse = 1.0f / sum;
  for (i64 k = 0; k < keys; k++) save(scores[k], load(scores[k]) * inverse);
}

// Turn the slopes of shares into those of their scores.
inline void softmax_back(Matrix slopes, Matrix shares, i64 keys, float factor) {
  V mean = {};
  for (i64 k = 0; k < keys; k++) mean = fma(load(shares[k]), load(slopes[k]), mean);
  for (i64 k = 0; k < keys; k++) save(slopes[k], load(shares[k]) * (load(slopes[k]) - mean) * factor);
}

Matrix shares_of(const Operation &o, const Pass &p, i64 row, i64 head) {
  const i64 stride = stride_for(p.context);
  return {p.arena + o.kept + (row * o.heads + head * p.context) * stride, stride};
}

void attend(const Operation &o, const Pass &p) {
  const i64 t = p.context, n = o.outputs / o.heads;
  const Matrix queries = {p.scratch, stride_for(t)};  // transposed
  for (i64 row = 0; row < p.rows; row += t)
    for (i64 head = 0; head < o.heads; head++) {
      const auto own = [&](Operand of) { return p.values(of).from(row, head * n); };
      transpose(queries, own(o.x), t, n);
      for (i64 first = 0; first < t; first += 16) {
        const i64 keys = smaller(first + 16, t);
        const Matrix shares = shares_of(o, p, row, head).from(0, first);
        product(shares, own(o.second), queries.from(0, first), keys, n, 16, false);
        for (i64 i = 0; i < 16; i += LANES) softmax(shares.from(0, i), first + i, keys, (float)o.number);
        product<true>(own(o.y).from(first, 0), shares, own(o.third), keys - first, keys, n, false);
      }
    }
}

void attend_back(const Operation &o, const Pass &p) {
  const i64 t = p.context, n = o.outputs / o.heads;
  const Matrix dy = {p.scratch, stride_for(t)}, scores = dy.from(n, 0);  // both are transposed slopes
  for (i64 row = 0; row < p.rows; row += t)
    for (i64 head = 0; head < o.heads; head++) {
      const auto own = [&](Operand of, i64 first) { return p.values(of).from(row + first, head * n); };
      const auto slopes = [&](Operand of, i64 first) { return p.slopes(of).from(row + first, head * n); };
      const Matrix shares = shares_of(o, p, row, head);
      transpose(dy, slopes(o.y, 0), t, n);
      for (i64 first = 0; first < t; first += 16) {
        const i64 keys = smaller(first + 16, t);
        product(scores.from(0, first), own(o.third, 0), dy.from(0, first), keys, n, 16, false);
        for (i64 i = first; i < first + 16; i += LANES)
          softmax_back(scores.from(0, i), shares.from(0, i), keys, (float)o.number);
        product<true>(slopes(o.x, first), scores.from(0, first), own(o.second, 0), keys - first, keys, n, true);
      }
      for (i64 first = 0; first < t; first += 16) {  // keys, and the queries that see them
        const i64 keys = smaller(16, t - first);
        product(slopes(o.second, first), scores.from(first, first), own(o.x, first), keys, t - first, n, true);
        product(slopes(o.third, first), shares.from(first, first), slopes(o.y, first), keys, t - first, n, true);
      }
    }
}

// ---- the loss

// The cross-entropy of one token, from its logits z [classes]; and d, `share` times its gradient
float cross_entropy(const float *z, float *d, i64 classes, i64 target, float smoothing, float share) {
  const float top = maximum(z, classes);
  for (i64 i = 0; i < classes; i += LANES) save(d + i, below(classes - i) ? decay(load(z + i) - top) : V{});
  const float sum = sum_of(classes, [&](i64 i) { return load(d + i); }), spread = smoothing / (float)classes;
  const float lower = smoothing ? sum_of(classes, [&](i64 i) { return load(z + i) - top; }) : 0.0f;
  for (i64 i = 0; i < classes; i += LANES) save(d + i, fma(load(d + i), all(share / sum), all(-spread * share)));
  d[target] -= (1 - smoothing) * share;
  return log(all(sum))[0] - (z[target] - top) * (1 - smoothing) - lower * spread;
}

i64 counted(const Network &network, const i64 *targets, i64 size) {
  i64 count = 0;
  for (i64 i = 0; i < size; i++) count += targets[i] != network.ignored;
  return count;
}

// The part that the texts of a pass have in the loss of a batch with so many `texts` and `tokens` that count
double loss_of(const Network &network, const Pass &p, const i64 *targets, i64 texts, i64 tokens) {
  const Operation &last = network.operations[network.depth - 1];
  double loss = 0;
  for (i64 row = 0; row < p.rows; row += p.context) {
    const double whole = (double)(network.by_text ? texts * counted(network, targets + row, p.context) : tokens);
    double sum = 0;
    for (i64 r = row; r < row + p.context; r++)
      if (targets[r] != network.ignored)
        sum += cross_entropy(p.values(last.y)[r], p.slopes(last.y)[r], last.outputs, targets[r],
                             (float)network.smoothing, (float)(1 / whole));
    loss += sum / whole;  // a mean over nothing is NaN, as in PyTorch
  }
  return loss;
}

// ---- the network

void forward(const Operation &o, const Pass &p) {
  switch (o.kind) {
    case EMBEDDING:
    case POSITIONS: return embed(o, p);
    case SUM: return sum(o, p);
    case NORM: return norm(o, p);
    case LINEAR: return linear(o, p);
    case ATTENTION: return attend(o, p);
    case RELU: return activate<relu>(o, p);
    case GELU: return activate<gelu>(o, p);
    case TANH_GELU: return activate<tanh_gelu>(o, p);
  }
}

void backward(const Operation &o, const Pass &p) {
  switch (o.kind) {
    case EMBEDDING:
    case POSITIONS: embed_back(o, p); break;
    case SUM: sum_back(o, p); break;
    case NORM: norm_back(o, p); break;
    case LINEAR: linear_back(o, p); break;
    case ATTENTION: attend_back(o, p); break;
    default: activate_back(o, p);
  }
  if (o.bias >= 0) bias_back(o, p);
  clear(p.slopes(o.y).at, p.rows * o.y.stride);
}

bool in_range(const Network &network, const i64 *tokens, const i64 *targets, i64 size) {
  const Operation *last = network.operations + network.depth - 1;
  for (const Operation *o = network.operations; o < last; o++)
    for (i64 i = 0; o->kind == EMBEDDING && i < size; i++)
      if (tokens[i] < 0 || tokens[i] >= o->inputs) return false;
  for (i64 i = 0; i < size; i++)
    if (targets[i] != network.ignored && (targets[i] < 0 || targets[i] >= last->outputs)) return false;
  return true;
}

struct Texts {  // as in transformer.py
  const Network *network;
  i64 count;
  const float *model;
  float *gradient;
  const i64 *tokens, *targets;  // [count, context]
  double loss;
};

// Several threads compute passes at once. These add to each gradient in their order, as on one thread.
struct Turns {
  struct alignas(64) Count { i64 passes; } *done;  // for each operation, the passes that have finished its gradients

  void wait(i64 operation, i64 pass) const {
    while (__atomic_load_n(&done[operation].passes, __ATOMIC_ACQUIRE) < pass) relax();
  }
  void finish(i64 operation, i64 pass) const { __atomic_store_n(&done[operation].passes, pass + 1, __ATOMIC_RELEASE); }
};

void backward_in_turn(const Network &network, const Pass &p, i64 number, Turns turns, double loss, double &total) {
  for (i64 place = network.depth - 1; place >= 0; place--) {
    const Operation &o = network.operations[place];
    if (o.weight >= 0) turns.wait(o.first_user, number);
    backward(o, p);
    if (place == 0) total += loss;  // the first operation always has weights
    turns.finish(place, number);
  }
}

}  // namespace

// Add the gradient of a batch, and its loss. The loss becomes NaN if a token or a target is out of range. The team's
// memory is 0 before the first call, and no other kernel uses it.
extern "C" bool manyhands_transformer(Team *team, Texts *texts) {
  const Network &network = *texts->network;
  const i64 size = texts->count * network.context, most = network.together * network.context;
  const i64 passes = pieces(size, most), at_once = smaller(passes, team->threads);
  const i64 weights = network.weights + PANEL, arena = network.arena + PANEL;  // vectors are read as a whole
  if (!team->reserve(network.depth * PANEL + weights + at_once * arena, 0)) return false;
  if (!in_range(network, texts->tokens, texts->targets, size)) {
    texts->loss = __builtin_nan("");
    return true;
  }
  const Turns turns{(Turns::Count *)team->memory};
  float *kept = team->memory + network.depth * PANEL;
  team->run(network.depth, [&](i64 place, float *) {
    turns.done[place].passes = 0;
    if (network.operations[place].kind == LINEAR) keep_weights(network.operations[place], texts->model, kept);
  });
  const i64 count = counted(network, texts->targets, size);
  i64 begun = 0;
  team->run(at_once, [&](i64 job, float *) {
    float *own = kept + weights + job * arena;
    for (i64 number; (number = __atomic_fetch_add(&begun, 1, __ATOMIC_RELAXED)) < passes;) {
      const Range rows = Range{0, size}.piece(number, most);
      const i64 *tokens = texts->tokens + rows.first;
      float *scratch = own + network.scratch;
      const Pass pass{texts->model, texts->gradient, kept, own, scratch, tokens, network.context, rows.size};
      for (i64 place = 0; place < network.depth; place++) forward(network.operations[place], pass);
      const double loss = loss_of(network, pass, texts->targets + rows.first, texts->count, count);
      backward_in_turn(network, pass, number, turns, loss, texts->loss);
    }
  });
  return true;
}
