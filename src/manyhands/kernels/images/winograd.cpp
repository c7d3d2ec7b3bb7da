// Convolutions with Winograd's minimal filtering (Lavin & Gray 2016, https://arxiv.org/abs/1509.09308).
//
// A tile of outputs is y = A' m A, where m sums u * v over the input channels, u = G w G' and v = B x B'. For each
// point of a transformed tile, that sum is a matrix product. With 3 x 3 weights, 4 x 4 outputs take 36 multiplications
// instead of 144. The backward pass is the adjoint of this formula, so one transform of dy serves both gradients.
#include "convolution.h"

namespace {

enum Transform { B, G, A };                  // of inputs, weights and outputs
struct Factors { float of[3][9][9]; };       // by transform, point, and pixel or weight

// The Toom-Cook algorithm, for each phase of the stride: evaluate polynomials at some numbers and at infinity.
constexpr Factors toom_cook(int tile, int kernel, int stride) {
  // For six points, these numbers round less than the usual 0, 1 and 2.
  const double for_six[] = {0, 0.625, -0.625, 1.5, -1.5}, for_others[] = {0, 1, -1, 0.5, -0.5, 2, -2};
  Factors factors{};
  for (int phase = 0, point = 0; phase < stride; phase++) {
    const int taps = (kernel - phase + stride - 1) / stride, finite = tile + taps - 2;
    const double *numbers = finite == 5 ? for_six : for_others;
    for (int i = 0; i <= finite; i++, point++) {
      float *input = factors.of[B][point] + phase, *weight = factors.of[G][point] + phase;
      float *output = factors.of[A][point];
      if (taps == 1) {
        input[i * stride] = weight[0] = output[i] = 1;
        continue;
      }
      double lagrange[9] = {1}, denominator = 1, power = 1;  // the polynomial that is 0 at all other numbers
      for (int j = 0; j < finite; j++) {
        if (j == i) continue;
        for (int d = finite; d >= 0; d--) lagrange[d] = (d ? lagrange[d - 1] : 0) - numbers[j] * lagrange[d];
        if (i < finite) denominator *= numbers[i] - numbers[j];
      }
      for (int d = 0; d <= finite; d++) input[d * stride] = lagrange[d];
      if (i == finite) weight[(taps - 1) * stride] = output[tile - 1] = 1;
      for (int d = 0; d <= finite && i < finite; d++, power *= numbers[i]) {
        if (d < taps) weight[d * stride] = power / denominator;
        if (d < tile) output[d] = power;
      }
    }
  }
  return factors;
}

struct Points {  // a matrix for each point of a transformed tile
  float *at;
  i64 stride, gap;  // from a row to the next, and from a point to the next

  Matrix operator[](i64 point) const { return {at + point * gap, stride}; }
  Points from(i64 row, i64 column) const { return {at + row * stride + column, stride, gap}; }
};

// The transforms for one size of tiles and weights. Tiles are numbered through all samples.
template <int TILE, int KERNEL, int STRIDE> struct Transforms {
  static constexpr int SIDE = (TILE - 1) * STRIDE + KERNEL, TAPS = KERNEL * KERNEL;
  static constexpr Factors FACTORS = toom_cook(TILE, KERNEL, STRIDE);
  template <Transform T> static constexpr int PIXELS = T == B ? SIDE : T == G ? KERNEL : TILE;

  // Number I of a transformed line. It starts with a factor of 1 if there is one, which saves a multiplication.
  template <Transform T, bool ADJOINT, int I, int TERM = 0, bool BEGUN = false>
  static INLINE V combine(const V *from, V sum = V{}) {
    constexpr int COUNT = ADJOINT ? SIDE : PIXELS<T>, J = TERM % COUNT;
    constexpr float factor = ADJOINT ? FACTORS.of[T][J][I] : FACTORS.of[T][I][J];
    if constexpr (TERM == 2 * COUNT) return sum;
    else if constexpr (factor == 0 || (factor == 1) != (TERM < COUNT))
      return combine<T, ADJOINT, I, TERM + 1, BEGUN>(from, sum);
    else return combine<T, ADJOINT, I, TERM + 1, true>(from, BEGUN ? fma(all(factor), from[J], sum) : factor * from[J]);
  }
  template <Transform T, bool ADJOINT, int I = 0> static INLINE void line(const V *from, V *to) {
    to[I] = combine<T, ADJOINT, I>(from);
    if constexpr (I + 1 < (ADJOINT ? PIXELS<T> : SIDE)) line<T, ADJOINT, I + 1>(from, to);
  }

  // One vector of channels, from read(row, column) to the points
  template <Transform T, class Read> static INLINE void expand(Points to, const Read &read) {
    V half[SIDE][PIXELS<T>], pixels[PIXELS<T>], points[SIDE];
    UNROLL for (int i = 0; i < PIXELS<T>; i++) {
      UNROLL for (int j = 0; j < PIXELS<T>; j++) pixels[j] = read(i, j);
      line<T, false>(pixels, points);
      UNROLL for (int j = 0; j < SIDE; j++) half[j][i] = points[j];
    }
    for (int j = 0; j < SIDE; j++) {
      line<T, false>(half[j], points);
      UNROLL for (int i = 0; i < SIDE; i++, to.at += to.gap) {
        __builtin_prefetch(to.at + PANEL);
        save(to.at, points[i]);
      }
    }
  }
  // Its adjoint, to write(row, column, vector)
  template <Transform T, class Write> static INLINE void contract(Points from, const Write &write) {
    V half[PIXELS<T>][SIDE], pixels[PIXELS<T>], points[SIDE];
    for (int j = 0; j < SIDE; j++) {
      UNROLL for (int i = 0; i < SIDE; i++, from.at += from.gap) points[i] = load(from.at);
      line<T, true>(points, pixels);
      UNROLL for (int i = 0; i < PIXELS<T>; i++) half[i][j] = pixels[i];
    }
    UNROLL for (int i = 0; i < PIXELS<T>; i++) {
      line<T, true>(half[i], pixels);
      UNROLL for (int j = 0; j < PIXELS<T>; j++) write(i, j, pixels[j]);
    }
  }

  template <Transform T> struct Window {  // the pixels of a tile in x or y
    i64 height, width, channels, top, left, corner;

    INLINE Window(const Convolution &c, uint32_t tile)
        : height(T == B ? c.height : c.rows), width(T == B ? c.width : c.columns),
          channels(T == B ? c.inputs : c.outputs) {
      const uint32_t across = pieces(c.columns, TILE), down = pieces(c.rows, TILE);
      top = tile / across % down * TILE, left = tile % across * TILE;
      if (T == B) top = top * STRIDE - c.top, left = left * STRIDE - c.left;
      corner = ((tile / across / down * height + top) * width + left) * channels;
    }
    INLINE bool has(int i, int j) const {
      return (uint64_t)(top + i) < (uint64_t)height && (uint64_t)(left + j) < (uint64_t)width;
    }
    INLINE i64 operator()(int i, int j) const { return corner + (i * width + j) * channels; }
  };

  template <Transform T> static void read_tiles(const Convolution &c, Range tiles, Range channels, Points to) {
    for (i64 t = 0; t < tiles.size; t++) {
      const Window<T> window(c, tiles.first + t);
      for (i64 k = 0; k < channels.size; k += LANES) {
        const float *images = (T == B ? c.x : c.dy) + channels.first + k;
        expand<T>(to.from(t, k), [&](int i, int j) { return window.has(i, j) ? load(images + window(i, j)) : V{}; });
      }
    }
  }

  // Writes y with the bias, or dx. There, tiles overlap those above and before them, and add to these.
  template <Transform T> static void write_tiles(const Convolution &c, Range tiles, Range channels, Points from) {
    constexpr int OVERLAP = T == B ? KERNEL - STRIDE : 0;
    for (i64 t = 0; t < tiles.size; t++) {
      const Window<T> window(c, tiles.first + t);
      const bool above = window.top > -c.top, before = window.left > -c.left;
      for (i64 k = 0; k < channels.size; k += LANES) {
        float *images = (T == B ? c.dx : c.y) + channels.first + k;
        const V bias = T == A && c.bias ? load(c.bias + channels.first + k) : V{};
        contract<T>(from.from(t, k), [&](int i, int j, V v) __attribute__((always_inline)) {
          if (!window.has(i, j)) return;
          float *to = images + window(i, j);
          save(to, T == A ? v + bias : (i < OVERLAP && above) || (j < OVERLAP && before) ? v + load(to) : v);
        });
      }
    }
  }

  // Weights [outputs, inputs * TAPS] to points [inputs, outputs]
  static void read_weights_transposed(Matrix weights, i64 outputs, i64 inputs, Points to) {
    for (i64 first = 0; first < inputs; first += LANES)
      for (i64 k = 0; k < outputs; k += LANES) {
        V taps[LANES * TAPS];
        copy_transposed({(float *)taps, LANES}, weights.from(k, first * TAPS), LANES, LANES * TAPS);
        for (i64 c = 0; c < LANES; c++)
          expand<G>(to.from(first + c, k), [&](int i, int j) { return taps[c * TAPS + i * KERNEL + j]; });
      }
  }

  // Weights [outputs, inputs * TAPS] to points [outputs, inputs]
  static void read_weights(Matrix weights, i64 outputs, i64 inputs, Points to) {
    for (i64 k = 0; k < outputs; k++)
      for (i64 c = 0; c < inputs; c += LANES) {
        V taps[TAPS];
        UNROLL for (int t = 0; t < TAPS; t++) taps[t] = load(weights[k] + c * TAPS + t * LANES);
        deinterleave<TAPS>(taps);
        expand<G>(to.from(k, c), [&](int i, int j) { return taps[i * KERNEL + j]; });
      }
  }

  // The adjoint of that
  static void add_weights(Matrix weights, i64 outputs, i64 inputs, Points from) {
    for (i64 k = 0; k < outputs; k++)
      for (i64 c = 0; c < inputs; c += LANES) {
        V taps[TAPS];
        contract<G>(from.from(k, c), [&](int i, int j, V v) { taps[i * KERNEL + j] = v; });
        interleave<TAPS>(taps);
        float *to = weights[k] + c * TAPS;
        UNROLL for (int t = 0; t < TAPS; t++) save(to + t * LANES, load(to + t * LANES) + taps[t]);
      }
  }
};

// The order of the work. Either the transformed weights stay in the cache and the tiles pass by (a narrow layer), or
// the other way round (a wide one).
class Winograd {
 public:
  template <class T> Winograd(Team &team, const Convolution &c, T)
      : team(team), c(c), points(T::SIDE * T::SIDE), taps(T::TAPS), read_x(T::template read_tiles<B>),
        read_dy(T::template read_tiles<A>), write_y(T::template write_tiles<A>), write_dx(T::template write_tiles<B>),
        read_weights_transposed(T::read_weights_transposed), read_weights(T::read_weights),
        add_weights(T::add_weights) {}

  bool compute() {
    const bool narrow = points * c.inputs * c.outputs <= CACHED_WEIGHTS && tiles.size > WIDE_BLOCK;
    if (c.dy) return narrow ? backward_narrow() : backward_wide();
    return narrow ? forward_narrow() : forward_wide();
  }

 private:
  static constexpr i64 CACHED_WEIGHTS = 180000;            // floats
  static constexpr i64 NARROW_BLOCK = 24, WIDE_BLOCK = 128;  // tiles at a time
  static constexpr i64 DEPTH = 64;                          // channels that a product of a wide layer sums over
  typedef void OfTiles(const Convolution &, Range, Range, Points), OfWeights(Matrix, i64, i64, Points);

  Team &team;
  const Convolution &c;
  const i64 points, taps, per_sample = pieces(c.rows, c.tile) * pieces(c.columns, c.tile);
  const Range inputs{0, c.inputs}, outputs{0, c.outputs}, tiles{0, c.samples * per_sample};
  const Matrix weights{c.weight, c.inputs * taps};
  OfTiles *read_x, *read_dy, *write_y, *write_dx;
  OfWeights *read_weights_transposed, *read_weights, *add_weights;

  // With room for one more point before the first, so that results can replace the point that was used last
  i64 size(i64 rows, i64 columns) const { return (points + 1) * spread(rows * columns); }
  Points take(float *&memory, i64 rows, i64 columns) const {
    const i64 gap = spread(rows * columns);
    return {(memory += size(rows, columns)) - points * gap, columns, gap};
  }
  static Points replacing(Points used) { return {used.at - used.gap, used.stride, used.gap}; }

  // Fetch about those pixels of images that some tiles are the first to need.
  void expect(Upcoming &upcoming, float *images, bool like_x, Range some, Range channels) const {
    const i64 pixels = like_x ? c.height * c.width : c.rows * c.columns, across = pieces(c.columns, c.tile);
    const auto pixel = [&](i64 tile) {
      return smaller(pieces(tile, across) * across, tiles.size) * pixels / per_sample;
    };
    const Matrix all{images, like_x ? c.inputs : c.outputs};
    if (images)
      upcoming.add(all.from(pixel(some.first), channels.first), pixel(some.end()) - pixel(some.first), channels.size);
  }

  bool forward_narrow() {
    const i64 widest = larger(c.inputs, c.outputs);
    if (!team.reserve(size(c.inputs, c.outputs), size(NARROW_BLOCK, widest))) return false;
    float *shared = team.memory;
    const Points u = take(shared, c.inputs, c.outputs);
    read_weights_transposed(weights, c.outputs, c.inputs, u);
    const i64 most = pieces(tiles.size, 4 * team.threads * NARROW_BLOCK) * NARROW_BLOCK;
    team.run(pieces(tiles.size, most), [&](i64 job, float *own) {
      Points v = take(own, NARROW_BLOCK, widest), m = replacing(v);
      v.stride = c.inputs, m.stride = c.outputs;
      PIECES(block, tiles.piece(job, most), NARROW_BLOCK) {
        Upcoming upcoming(8);
        expect(upcoming, c.x, true, {block.end(), block.size}, inputs);
        expect(upcoming, c.y, false, block, outputs);
        read_x(c, block, inputs, v);
        for (i64 p = 0; p < points; p++)
          multiply_packed({block.size, c.inputs, c.outputs, v[p], u[p], m[p], {}}, upcoming);
        write_y(c, block, outputs, m);
      }
    });
    return true;
  }

  bool backward_narrow() {
    const i64 parts = smaller(smaller(MOST_PARTS, c.samples), pieces(tiles.size, WIDE_BLOCK));
    const i64 count = c.outputs * weights.stride;
    const i64 transformed = size(c.outputs, c.inputs), most = 32;
    if (!team.reserve(transformed + parts * (count + c.outputs),
                      transformed + size(most, c.inputs) + size(most, c.outputs)))
      return false;
    float *shared = team.memory;
    const Points u = take(shared, c.outputs, c.inputs);
    const Matrix gradients{shared, count + c.outputs};
    if (c.dx) read_weights(weights, c.outputs, c.inputs, u);
    team.run(parts, [&](i64 part, float *own) {
      const Points du = take(own, c.outputs, c.inputs), dm = take(own, most, c.outputs);
      const Points v = take(own, most, c.inputs), dv = replacing(v);
      const Range samples = Range{0, c.samples}.part(part, parts);
      const Range some{samples.first * per_sample, samples.size * per_sample};
      clear(gradients[part], gradients.stride);
      PIECES(block, some, most) {
        Upcoming upcoming(6);
        expect(upcoming, c.x, true, {block.end(), block.size}, inputs);
        expect(upcoming, c.dy, false, {block.end(), block.size}, outputs);
        expect(upcoming, c.dx, true, block, inputs);
        read_dy(c, block, outputs, dm);
        if (c.dweight) read_x(c, block, inputs, v);
        for (i64 p = 0; p < points; p++) {
          const Matrix before = block.first > some.first ? du[p] : Matrix{};
          if (c.dx) multiply_packed({block.size, c.outputs, c.inputs, dm[p], u[p], dv[p], {}}, upcoming);
          if (c.dweight)
            multiply_packed_transposed({c.outputs, block.size, c.inputs, dm[p], v[p], du[p], before}, upcoming);
        }
        if (c.dx) write_dx(c, block, inputs, dv);
        if (c.dbias) add_biases(gradients[part] + count, block);
      }
      if (c.dweight) add_weights({gradients[part], weights.stride}, c.outputs, c.inputs, du);
    });
    add_parts(team, c, gradients, parts, count);
    return true;
  }

  // Add as many pixels of dy as some tiles stand for. All tiles together add each pixel once.
  void add_biases(float *to, Range some) const {
    const i64 first = some.first * c.rows * c.columns / per_sample, end = some.end() * c.rows * c.columns / per_sample;
    add_rows(to, {c.dy + first * c.outputs, c.outputs}, end - first, c.outputs);
  }

  // Where the threads of a wide layer share the transformed tiles of a block, DEPTH channels after each other
  Points shared_tiles(Range block, Range channels) const {
    float *memory = team.memory + channels.first / DEPTH * size(block.size, DEPTH);
    return take(memory, block.size, channels.size);
  }
  void share_tiles(OfTiles *read, Range block, Range channels) const {
    team.run(pieces(block.size, 16), [&](i64 job, float *) {
      const Range some = block.piece(job, 16);
      PIECES(few, channels, DEPTH) read(c, some, few, shared_tiles(block, few).from(some.first - block.first, 0));
    });
  }
  i64 wide_block() const { return pieces(tiles.size, pieces(tiles.size, points > 64 ? WIDE_BLOCK / 2 : WIDE_BLOCK)); }
  // The channels of a job: at most DEPTH, and fewer if some threads would have none
  i64 slice(i64 channels) const { return smaller(DEPTH, pieces(channels, team.threads * PANEL) * PANEL); }

  bool forward_wide() {
    const i64 most = wide_block(), width = slice(c.outputs);
    if (!team.reserve(pieces(c.inputs, DEPTH) * size(most, DEPTH), size(DEPTH, width) + size(most, width)))
      return false;
    PIECES(block, tiles, most) {
      share_tiles(read_x, block, inputs);
      team.run(pieces(c.outputs, width), [&](i64 job, float *own) {
        const Range out = outputs.piece(job, width);
        const Points u = take(own, DEPTH, out.size), m = take(own, most, out.size);
        PIECES(in, inputs, DEPTH) {
          const Points v = shared_tiles(block, in);
          Upcoming upcoming(4);
          if (in.end() < c.inputs) upcoming.add(weights.from(out.first, in.end() * taps), out.size, DEPTH * taps);
          else expect(upcoming, c.y, false, block, out);
          read_weights_transposed(weights.from(out.first, in.first * taps), out.size, in.size, u);
          for (i64 p = 0; p < points; p++)
            multiply_packed({block.size, in.size, out.size, v[p], u[p], m[p], in.first ? m[p] : Matrix{}}, upcoming);
        }
        write_y(c, block, out, m);
      });
    }
    return true;
  }

  bool backward_wide() {
    const i64 most = wide_block(), width = slice(c.inputs);
    if (!team.reserve(pieces(c.outputs, DEPTH) * size(most, DEPTH), size(DEPTH, width) + 2 * size(most, width)))
      return false;
    const Matrix gradients{c.dweight, weights.stride};
    PIECES(block, tiles, most) {
      share_tiles(read_dy, block, outputs);
      if (c.dbias) add_biases(c.dbias, block);
      team.run(pieces(c.inputs, width), [&](i64 job, float *own) {
        const Range in = inputs.piece(job, width);
        const Points u = take(own, DEPTH, in.size), du = u, v = take(own, most, in.size), dv = take(own, most, in.size);
        if (c.dweight) read_x(c, block, in, v);
        PIECES(out, outputs, DEPTH) {
          const Points dm = shared_tiles(block, out);
          Upcoming upcoming(4);
          if (out.end() < c.outputs) upcoming.add(weights.from(out.end(), in.first * taps), DEPTH, in.size * taps);
          else expect(upcoming, c.dx, true, block, in);
          if (c.dweight) upcoming.add(gradients.from(out.first, in.first * taps), out.size, in.size * taps);
          if (c.dx) read_weights(weights.from(out.first, in.first * taps), out.size, in.size, u);
          for (i64 p = 0; p < points; p++) {
            const Matrix before = out.first ? dv[p] : Matrix{};
            if (c.dx) multiply_packed({block.size, out.size, in.size, dm[p], u[p], dv[p], before}, upcoming);
            if (c.dweight)
              multiply_packed_transposed({out.size, block.size, in.size, dm[p], v[p], du[p], {}}, upcoming);
          }
          if (c.dweight) add_weights(gradients.from(out.first, in.first * taps), out.size, in.size, du);
        }
        if (c.dx) write_dx(c, block, in, dv);
      });
    }
    return true;
  }
};

}  // namespace

// The backward pass if there is a dy, otherwise the forward pass. Weights are [outputs, inputs, kernel, kernel].
// Pixels of dx that no tile covers are not written.
extern "C" bool manyhands_winograd(Team *team, const Convolution *c) {
  if (c->kernel == 5) return Winograd(*team, *c, Transforms<4, 5, 1>{}).compute();
  if (c->stride == 2) return Winograd(*team, *c, Transforms<4, 3, 2>{}).compute();
  if (c->tile == 2) return Winograd(*team, *c, Transforms<2, 3, 1>{}).compute();
  return Winograd(*team, *c, Transforms<4, 3, 1>{}).compute();
}
