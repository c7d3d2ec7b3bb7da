// The gradient of a transformer: a batch of texts forwards and backwards in one call.
//
// A pass takes some texts through all operations, and the threads share each operation. The gradient of a weight is
// added up by groups of texts. So neither the size of a pass nor the number of threads changes a bit.
//
// Activations are matrices with a row for each token. Rows are padded to whole vectors, and no result depends on the
// padding. The gradient of an activation is called its slope.
#include "../dense/matmul.h"

namespace {

enum Kind : i64 { EMBEDDING, POSITIONS, SUM, NORM, LINEAR, ATTENTION, RELU, GELU, TANH_GELU };

// Places in the arena count floats per token.
struct Operand {
  i64 values, slopes;  // their places
  i64 stride, column;  // the distance between rows, and where the operand begins in a row
  i64 has_slopes;      // whether the backward pass has written them when it gets here
};

struct Operation {  // a row of the table in transformer_table.py
  i64 kind;
  Operand x, second, third, y;  // the inputs (of attention: queries, keys and values), and the outputs
  i64 inputs, outputs;          // numbers per token
  i64 heads;
  i64 weight, bias;  // where they start in the vector of weights; none: -1
  i64 kept;          // the place of what else the backward pass needs
  i64 is_tied;       // whether another operation has one of its weights
  double number;     // the epsilon of a norm, or the factor of attention's scores
};

struct Network {
  const Operation *operations;
  i64 depth;
  i64 context, group;  // tokens in a text, and in a group of texts
  i64 arena;           // floats per token
  i64 ignored;         // the target that does not count
  i64 by_text;         // whether the loss is a mean of the texts' means, and not a mean over all tokens
  double smoothing;
};

struct Pass {  // over some texts, or over a part of their rows
  const Team &team;
  const float *model;
  float *gradient, *arena;
  const i64 *tokens;
  i64 context, group;
  i64 capacity, first, rows;  // the rows that the arena has, and those to compute

  Matrix matrix(i64 place, i64 stride) const { return {arena + place * capacity + first * stride, stride}; }
  Matrix values(Operand of) const { return matrix(of.values, of.stride).from(0, of.column); }
  Matrix slopes(Operand of) const { return matrix(of.slopes, of.stride).from(0, of.column); }
  Pass part(Range some) const {
    return {team, model, gradient, arena, tokens + some.first, context, group, capacity, first + some.first, some.size};
  }
};

enum { JOB = 32 };  // rows, of an operation on single tokens

template <class Compute> void by_rows(const Operation &o, const Pass &p, Compute compute) {
  p.team.run(pieces(p.rows, JOB), [&](i64 job, float *) { compute(o, p.part(Range{0, p.rows}.piece(job, JOB))); });
}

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

inline Strided strided(Matrix m) { return {m.at, 0, 0, m.stride, 1}; }

// ---- the small products of attention; the last vector in a row of b is read as a whole

enum { ROWS = LANES == 16 ? 8 : 6 };  // whose sums stay in registers, with WIDE vectors in each

// R rows and N vectors of the product, for as long as there are so many rows; returns how many are done
template <bool TRANSPOSED, int R, int N>
inline i64 blocks(Matrix out, Matrix a, Matrix b, i64 row, i64 rows, i64 inner, i64 columns, bool adds) {
  for (; row + R <= rows; row += R) {
    V sum[R][N];
    UNROLL for (int r = 0; r < R; r++) UNROLL for (int n = 0; n < N; n++) {
      sum[r][n] = V{};
      if (n * LANES % PANEL == 0) __builtin_prefetch(out[row + r] + n * LANES, 1);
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

// ---- slopes and gradients

inline void give_slope(Operand to, float *at, V slope) { save(at, to.has_slopes ? load(at) + slope : slope); }

void ensure_slopes(Operand of, const Pass &p) {  // they begin at 0
  if (of.has_slopes) return;
  p.team.run(pieces(p.rows, JOB), [&](i64 job, float *) {
    const Range rows = Range{0, p.rows}.piece(job, JOB);
    clear(p.matrix(of.slopes, of.stride)[rows.first], rows.size * of.stride);
  });
}

// Add sums over all rows to a gradient with so many columns. add_term(sum, row, column) gives the next sum.
template <class AddTerm> void sum_rows(float *gradient, i64 columns, const Pass &p, AddTerm add_term) {
  enum { N = PANEL / LANES };
  p.team.run(pieces(columns, PANEL), [&](i64 job, float *) {
    PIECES(group, (Range{0, p.rows}), p.group) {
      const i64 column = job * PANEL;
      V sums[N] = {};
      for (i64 r = group.first; r < group.end(); r++)
        UNROLL for (int n = 0; n < N; n++) sums[n] = add_term(sums[n], r, column + n * LANES);
      for (i64 n = 0, i = column; n < N && i < columns; n++, i += LANES) add(gradient + i, sums[n], columns - i);
    }
  });
}

// ---- embeddings and sums

inline i64 entry_of(const Operation &o, const Pass &p, i64 row) {  // where it starts in the vector of weights
  return o.weight + (o.kind == POSITIONS ? (p.first + row) % p.context : p.tokens[row]) * o.outputs;
}

void embed(const Operation &o, const Pass &p) {
  for (i64 r = 0; r < p.rows; r++) copy_row(p.values(o.y)[r], p.model + entry_of(o, p, r), o.outputs);
}

void embedding_gradient(const Operation &o, const Pass &p) {
  for (i64 r = 0; r < p.rows; r++) add_row(p.gradient + entry_of(o, p, r), p.slopes(o.y)[r], o.outputs);
}

void sum(const Operation &o, const Pass &p) {
  const float *a = p.values(o.x).at, *b = p.values(o.second).at;
  float *y = p.values(o.y).at;
  for (i64 i = 0, size = p.rows * o.y.stride; i < size; i += LANES) save(y + i, load(a + i) + load(b + i));
}

void sum_back(const Operation &o, const Pass &p) {
  const Operand a = o.x, b = o.second;
  float *dy = p.slopes(o.y).at, *da = p.slopes(a).at, *db = p.slopes(b).at;
  for (i64 i = 0, size = p.rows * o.y.stride; i < size; i += LANES) {
    give_slope(a, da + i, load(dy + i));
    give_slope(b, db + i, load(dy + i));
  }
}

// ---- layer norm; it keeps the mean and the inverse of the deviation of each row

struct Norm {
  Matrix x;
  float *means, *scales;

  Norm(const Operation &o, const Pass &p)
      : x(p.values(o.x)), means(p.matrix(o.kept, 1).at), scales(p.matrix(o.kept + 1, 1).at) {}
  V standard(i64 row, i64 column) const { return (load(x[row] + column) - means[row]) * scales[row]; }
};

void normalise(const Operation &o, const Pass &p) {
  const i64 n = o.outputs, rows = p.rows;
  const Norm norm(o, p);
  const Matrix x = norm.x, y = p.values(o.y);
  const float *gain = p.model + o.weight, *bias = o.bias < 0 ? nullptr : p.model + o.bias, share = 1.0f / (float)n;
  float *means = norm.means, *scales = norm.scales;
  for (i64 r = 0; r < rows; r++) means[r] = share * sum_of(n, [&](i64 i) { return load(x[r] + i); });
  for (i64 r = 0; r < rows; r++)
    scales[r] = share * sum_of(n, [&](i64 i) {
      const V deviation = load(x[r] + i) - means[r];
      return deviation * deviation;
    });
  for (i64 r = 0; r < rows; r += LANES) save(scales + r, 1.0f / sqrt(load(scales + r) + (float)o.number));
  for (i64 r = 0; r < rows; r++)
    for (i64 i = 0; i < n; i += LANES)
      save(y[r] + i, fma(norm.standard(r, i), load(gain + i, n - i), bias ? load(bias + i, n - i) : V{}));
}

void normalise_back(const Operation &o, const Pass &p) {
  const i64 n = o.outputs, rows = p.rows;
  const Norm norm(o, p);
  const Operand x = o.x;
  const Matrix dx = p.slopes(x), dy = p.slopes(o.y);
  const float *gain = p.model + o.weight, share = 1.0f / (float)n;
  const auto slope = [&](i64 r, i64 i) { return load(dy[r] + i) * load(gain + i, n - i); };
  float level[JOB], tilt[JOB];
  for (i64 r = 0; r < rows; r++) {
    level[r] = share * sum_of(n, [&](i64 i) { return slope(r, i); });
    tilt[r] = share * sum_of(n, [&](i64 i) { return slope(r, i) * norm.standard(r, i); });
  }
  for (i64 r = 0; r < rows; r++)
    for (i64 i = 0; i < n; i += LANES)
      give_slope(x, dx[r] + i, (slope(r, i) - fma(norm.standard(r, i), all(tilt[r]), all(level[r]))) * norm.scales[r]);
}

void gain_gradient(const Operation &o, const Pass &p) {
  const Norm norm(o, p);
  const Matrix dy = p.slopes(o.y);
  const auto add_term = [=](V sum, i64 r, i64 i) { return fma(load(dy[r] + i), norm.standard(r, i), sum); };
  sum_rows(p.gradient + o.weight, o.outputs, p, add_term);
}

// ---- dense layers

inline Strided weights_in(const float *vector, const Operation &o) {
  return strided({const_cast<float *>(vector) + o.weight, o.inputs});
}

void copy_bias(const Operation &o, const Pass &p) {
  for (i64 r = 0; r < p.rows; r++) copy_row(p.values(o.y)[r], p.model + o.bias, o.outputs);
}

void linear(const Operation &o, const Pass &p) {
  if (o.bias >= 0) by_rows(o, p, copy_bias);
  const Strided x = strided(p.values(o.x)), y = strided(p.values(o.y));
  matmul(p.team, {1, p.rows, o.inputs, o.outputs, x, weights_in(p.model, o).transposed(), y, o.bias >= 0, o.inputs});
}

void linear_back(const Operation &o, const Pass &p) {
  const Strided dx = strided(p.slopes(o.x)), dy = strided(p.slopes(o.y));
  matmul(p.team, {1, p.rows, o.outputs, o.inputs, dy, weights_in(p.model, o), dx, o.x.has_slopes, o.outputs});
}

void linear_gradient(const Operation &o, const Pass &p) {
  const Strided x = strided(p.values(o.x)), dy = strided(p.slopes(o.y));
  matmul(p.team, {1, o.outputs, p.rows, o.inputs, dy.transposed(), x, weights_in(p.gradient, o), true, p.group});
}

void bias_gradient(const Operation &o, const Pass &p) {
  const Matrix dy = p.slopes(o.y);
  sum_rows(p.gradient + o.bias, o.outputs, p, [=](V sum, i64 r, i64 i) { return sum + load(dy[r] + i); });
}

// ---- activation functions; they keep their derivative, perhaps in the place of their inputs

template <Activated function(V)>
void activate(const Operation &o, const Pass &p) {
  const Matrix x = p.values(o.x), y = p.values(o.y), derivatives = p.matrix(o.kept, o.y.stride);
  for (i64 r = 0, rows = p.rows, n = o.outputs; r < rows; r++)
    for (i64 i = 0; i < n; i += LANES) {
      const Activated found = function(load(x[r] + i));
      save(y[r] + i, found.value);
      save(derivatives[r] + i, found.derivative);
    }
}

void activate_back(const Operation &o, const Pass &p) {
  const float *dy = p.slopes(o.y).at, *derivatives = p.matrix(o.kept, o.y.stride).at;
  float *dx = p.slopes(o.x).at;
  const bool adds = o.x.has_slopes;
  for (i64 i = 0, size = p.rows * o.y.stride; i < size; i += LANES)
    save(dx + i, fma(load(dy + i), load(derivatives + i), adds ? load(dx + i) : V{}));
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

Matrix shares_of(const Operation &o, const Pass &text, i64 head) {
  const i64 stride = stride_for(text.context);
  return {text.matrix(o.kept, o.heads * stride).at + head * text.context * stride, stride};
}

void attend(const Operation &o, const Pass &text, i64 head, float *scratch) {
  const i64 t = text.context, n = o.outputs / o.heads;
  const auto own = [&](Operand of) { return text.values(of).from(0, head * n); };
  const Matrix queries = {scratch, stride_for(t)};  // transposed
  pack(queries, strided(own(o.x)).transposed(), n, t);
  for (i64 first = 0; first < t; first += 16) {
    const i64 keys = smaller(first + 16, t);
    const Matrix shares = shares_of(o, text, head).from(0, first);
    product(shares, own(o.second), queries.from(0, first), keys, n, 16, false);
    for (i64 i = 0; i < 16; i += LANES) softmax(shares.from(0, i), first + i, keys, (float)o.number);
    product<true>(own(o.y).from(first, 0), shares, own(o.third), keys - first, keys, n, false);
  }
}

void attend_back(const Operation &o, const Pass &text, i64 head, float *scratch) {
  const i64 t = text.context, n = o.outputs / o.heads;
  const auto own = [&](Operand of, i64 first) { return text.values(of).from(first, head * n); };
  const auto slopes = [&](Operand of, i64 first) { return text.slopes(of).from(first, head * n); };
  const Matrix dy = {scratch, stride_for(t)}, scores = dy.from(n, 0);  // both are transposed slopes
  const Matrix shares = shares_of(o, text, head);
  pack(dy, strided(slopes(o.y, 0)).transposed(), n, t);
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

// Different heads can be computed at once, unless they have some of the same inputs.
template <class Compute> void by_heads(const Operation &o, const Pass &p, Compute compute) {
  const auto overlap = [&](Operand a, Operand b) {
    return a.values == b.values && a.column != b.column && larger(a.column - b.column, b.column - a.column) < o.outputs;
  };
  const i64 parts = overlap(o.x, o.second) || overlap(o.x, o.third) || overlap(o.second, o.third) ? 1 : o.heads;
  p.team.run(p.rows / p.context * parts, [&](i64 job, float *scratch) {
    const Pass text = p.part({job / parts * p.context, p.context});
    const Range heads = Range{0, o.heads}.part(job % parts, parts);
    for (i64 head = heads.first; head < heads.end(); head++) compute(o, text, head, scratch);
  });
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

// Add the part that the texts of a pass have in the loss of a batch with so many `texts` and `tokens` that count.
void add_loss(double &total, const Network &network, const Pass &p, const i64 *targets, i64 texts, i64 tokens) {
  const Operation &last = network.operations[network.depth - 1];
  float *losses = p.matrix(network.arena, 1).at, smoothing = (float)network.smoothing;
  const auto whole = [&](i64 row) {
    return (double)(network.by_text ? texts * counted(network, targets + row - row % p.context, p.context) : tokens);
  };
  by_rows(last, p, [&](const Operation &o, const Pass &some) {
    for (i64 r = some.first; r < some.first + some.rows; r++) {
      float *logits = p.values(o.y)[r], *slopes = p.slopes(o.y)[r];
      if (targets[r] == network.ignored) losses[r] = 0, clear(slopes, o.outputs);
      else losses[r] = cross_entropy(logits, slopes, o.outputs, targets[r], smoothing, (float)(1 / whole(r)));
    }
  });
  PIECES(group, (Range{0, p.rows}), p.group) {
    double loss = 0;
    PIECES(text, group, p.context) {
      double sum = 0;
      for (i64 r = text.first; r < text.end(); r++) sum += losses[r];
      loss += sum / whole(text.first);  // a mean over nothing is NaN, as in PyTorch
    }
    total += loss;
  }
}

// ---- the network

void forward(const Operation &o, const Pass &p) {
  switch (o.kind) {
    case EMBEDDING:
    case POSITIONS: return by_rows(o, p, embed);
    case SUM: return by_rows(o, p, sum);
    case NORM: return by_rows(o, p, normalise);
    case LINEAR: return linear(o, p);
    case ATTENTION: return by_heads(o, p, attend);
    case RELU: return by_rows(o, p, activate<relu>);
    case GELU: return by_rows(o, p, activate<gelu>);
    case TANH_GELU: return by_rows(o, p, activate<tanh_gelu>);
  }
}

void pass_slopes_back(const Operation &o, const Pass &p) {
  switch (o.kind) {
    case EMBEDDING:
    case POSITIONS: return;
    case SUM: return by_rows(o, p, sum_back);
    case NORM: return by_rows(o, p, normalise_back);
    case LINEAR: return linear_back(o, p);
    case ATTENTION:
      ensure_slopes(o.x, p), ensure_slopes(o.second, p), ensure_slopes(o.third, p);
      return by_heads(o, p, attend_back);
    default: return by_rows(o, p, activate_back);
  }
}

void add_gradients(const Operation &o, const Pass &p) {
  if (o.kind == EMBEDDING || o.kind == POSITIONS) embedding_gradient(o, p);
  if (o.kind == NORM) gain_gradient(o, p);
  if (o.kind == LINEAR) linear_gradient(o, p);
  if (o.bias >= 0) bias_gradient(o, p);
}

// Tied weights get all terms of one group before those of the next. Their operations keep their slopes for that.
void backward(const Network &network, const Pass &p) {
  for (i64 place = network.depth - 1; place >= 0; place--) {
    const Operation &o = network.operations[place];
    ensure_slopes(o.y, p);
    if (!o.is_tied) add_gradients(o, p);
    pass_slopes_back(o, p);
  }
  PIECES(group, (Range{0, p.rows}), p.group)
    for (i64 place = network.depth - 1; place >= 0; place--)
      if (network.operations[place].is_tied) add_gradients(network.operations[place], p.part(group));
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
  i64 count, at_once;  // texts, and the most tokens in a pass unless a group has more
  const float *model;
  float *gradient;
  const i64 *tokens, *targets;  // [count, context]
  double loss;
};

}  // namespace

// Add the gradient of a batch, and its loss. The loss becomes NaN if a token or a target is out of range.
extern "C" bool manyhands_transformer(Team *team, Texts *texts) {
  const Network &network = *texts->network;
  const i64 context = network.context, group = network.group, size = texts->count * context;
  const i64 groups = pieces(size, group), most = larger(1, texts->at_once / group);
  const i64 rows = pieces(groups, pieces(groups, most)) * group, capacity = padded(rows);
  i64 widest = 0, widest_head = 0;
  for (const Operation *o = network.operations; o < network.operations + network.depth; o++) {
    widest = larger(widest, o->outputs);
    if (o->kind == ATTENTION) widest_head = larger(widest_head, o->outputs / o->heads);
  }
  const i64 strips = matmul_shared(larger(widest, group));
  const i64 scratch = (padded(widest_head) + context) * stride_for(context);
  const i64 floats = (network.arena + 1) * capacity;  // with the loss of each token
  if (!team->reserve(strips + floats, larger(scratch, matmul_own(group)))) return false;
  if (!in_range(network, texts->tokens, texts->targets, size)) {
    texts->loss = __builtin_nan("");
    return true;
  }
  const i64 count = counted(network, texts->targets, size);
  float *arena = team->memory + strips;
  PIECES(some, (Range{0, size}), rows) {
    const i64 *tokens = texts->tokens + some.first;
    const Pass pass{*team, texts->model, texts->gradient, arena, tokens, context, group, capacity, 0, some.size};
    for (i64 place = 0; place < network.depth; place++) forward(network.operations[place], pass);
    add_loss(texts->loss, network, pass, texts->targets + some.first, texts->count, count);
    backward(network, pass);
  }
  return true;
}
