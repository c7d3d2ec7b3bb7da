// Convolutions as one matrix product of patches and weights: for 1 x 1 weights, first layers and dense layers.
//
// x has no padding. Weights are [outputs, depth]: each row is [kernel, kernel, inputs], with zeros up to a multiple of
// PANEL. There is a dx only for 1 x 1 weights; its pixels between the strides are not written.
#include "convolution.h"

namespace {

class Direct {
 public:
  Direct(Team &team, const Convolution &c) : team(team), c(c) {}

  // A job has a part of the pixels, and as many outputs as keep their weights in the cache.
  bool forward() {
    const i64 width = slice(c.outputs, 2 * CACHED_WEIGHTS / depth), slices = pieces(c.outputs, width);
    const i64 parts = smaller(pieces(4 * team.threads, slices), pieces(pixels.size, LEAST_PIXELS));
    if (!team.reserve(0, depth * width + gathered)) return false;
    team.run(parts * slices, [&](i64 job, float *own) {
      const Range out = outputs.piece(job % slices, width), some = pixels.part(job / slices, parts);
      PIECES(block, some, BLOCK) {
        const Matrix x = patches(block, {own + depth * width, spread(depth)}),
                     y{c.y + block.first * c.outputs, c.outputs};
        Upcoming upcoming(smaller(16, 2 + 384 / depth + 384 / out.size));
        if (block.end() < some.end()) {
          upcoming.add(y.from(BLOCK, out.first), BLOCK, out.size);
          if (!gathers) upcoming.add(x.from(BLOCK, 0), BLOCK, depth);
        }
        PIECES(strip, out, STRIP) PIECES(in, taps, DEPTH) {
          const i64 place = some.size > BLOCK ? (strip.first - out.first) * depth + in.first * strip.size : 0;
          const Matrix w{own + place, strip.size}, to = y.from(0, strip.first);
          const Matrix base = in.first ? to : Matrix{c.bias ? c.bias + strip.first : nullptr, 0};
          if (some.size <= BLOCK) {  // as in a dense layer, which has more weights than inputs
            upcoming = Upcoming(DEPTH / PANEL);
            upcoming.add(weights.from(strip.first, in.end()), strip.size, DEPTH);
          }
          if (block.first == some.first) copy_transposed(w, weights.from(strip.first, in.first), strip.size, in.size);
          multiply({block.size, in.size, strip.size, x.from(0, in.first), w, to, base}, upcoming);
        }
      }
    });
    return true;
  }

  // A job has a part of the pixels, and as many inputs as keep their weights and those gradients in the cache.
  bool backward() {
    const i64 width = slice(depth, pixels.size <= BLOCK ? 512 : CACHED_WEIGHTS / c.outputs), slices = pieces(depth, width),
              count = c.outputs * depth;
    const i64 parts = smaller(pieces(MOST_PARTS, slices), pieces(pixels.size, LEAST_PIXELS));
    const i64 cached = pixels.size <= BLOCK ? DEPTH * STRIP : c.outputs * width, blocks = BLOCK * (spread(DEPTH) + 2 * width) + gathered;
    if (!team.reserve(parts > 1 ? parts * (count + c.outputs) : 0, 2 * cached + blocks)) return false;
    const Matrix gradients{team.memory, count + c.outputs};
    team.run(parts * slices, [&](i64 job, float *own) {
      const Range in = taps.piece(job % slices, width), some = pixels.part(job / slices, parts);
      float *dbias = !c.dbias || in.first ? nullptr : parts > 1 ? gradients[job / slices] + count : c.dbias;
      const Matrix dweight{parts > 1 ? gradients[job / slices] : c.dweight, depth};
      if (dbias && parts > 1) clear(dbias, c.outputs);
      const Matrix dy{own + 2 * cached, spread(DEPTH)};
      float *strips_of_x = dy[BLOCK], *strips_of_dx = strips_of_x + BLOCK * width;
      PIECES(block, some, BLOCK) {
        const bool first = block.first == some.first, last = block.end() == some.end();
        const Matrix all_x = patches(block, {strips_of_dx + BLOCK * width, spread(depth)});
        const Matrix all_dy{c.dy + block.first * c.outputs, c.outputs};
        Upcoming upcoming(smaller(16, 2 + 384 / c.outputs + 192 / in.size));
        if (!last) upcoming.add(all_dy.from(BLOCK, 0), BLOCK, c.outputs);
        if (!last && !gathers) upcoming.add(all_x.from(BLOCK, in.first), BLOCK, in.size);
        if (!last && !gathers && c.dx) upcoming.add({c.dx + corner(block.end()) + in.first, depth}, BLOCK, in.size);
        PIECES(out, outputs, DEPTH) {
          copy(dy, all_dy.from(0, out.first), block.size, out.size);
          if (dbias) add_rows(dbias + out.first, dy, block.size, out.size);
          PIECES(strip, in, STRIP) {
            const i64 before = strip.first - in.first,
                      place = first && last ? 0 : before * c.outputs + out.first * strip.size;
            const Matrix w{own + place, strip.size}, dw{w.at + cached, strip.size};
            const Matrix x{strips_of_x + before * BLOCK, strip.size}, dx{strips_of_dx + before * BLOCK, strip.size};
            if (first && last) {
              const bool below = strip.end() == in.end();
              const i64 row = below ? out.end() : out.first, column = below ? in.first : strip.end();
              upcoming = Upcoming(STRIP / PANEL);
              if (row < c.outputs) upcoming.add(weights.from(row, column), DEPTH, STRIP);
              if (c.dweight) upcoming.add(dweight.from(out.first, strip.first), out.size, strip.size);
            }
            if (c.dx) {
              const bool complete = out.end() == c.outputs;
              const Matrix to = complete && !gathers ? Matrix{c.dx, depth}.from(block.first, strip.first) : dx;
              if (first) copy(w, weights.from(out.first, strip.first), out.size, strip.size);
              multiply({block.size, out.size, strip.size, dy, w, to, out.first ? dx : Matrix{}}, upcoming);
              if (complete && gathers) scatter(block, strip, dx);
            }
            if (c.dweight) {
              const Matrix total = dweight.from(out.first, strip.first), base = !first      ? dw
                                                                                : parts > 1 ? Matrix{}
                                                                                            : total;
              if (!out.first) copy(x, all_x.from(0, strip.first), block.size, strip.size);
              multiply_transposed({out.size, block.size, strip.size, dy, x, last ? total : dw, base}, upcoming);
            }
          }
        }
      }
    });
    if (parts > 1) add_parts(team, c, gradients, parts, count);
    return true;
  }

 private:
  static constexpr i64 BLOCK = 96, DEPTH = 128, STRIP = 64;  // the rows, depth and columns of a product
  static constexpr i64 CACHED_WEIGHTS = 65536, LEAST_PIXELS = 512;  // of a job

  Team &team;
  const Convolution &c;
  const i64 depth = pieces(c.kernel * c.kernel * c.inputs, PANEL) * PANEL;
  const bool gathers = c.stride > 1 || depth != c.inputs;  // otherwise, the pixels of x are the patches
  const i64 gathered = gathers ? BLOCK * spread(depth) + PANEL : 0;  // floats
  const Range pixels{0, c.samples * c.rows * c.columns}, outputs{0, c.outputs}, taps{0, depth};
  const Matrix weights{c.weight, depth};

  static i64 slice(i64 channels, i64 most) { return smaller(channels, larger(1, most / STRIP) * STRIP); }

  i64 corner(i64 pixel) const {  // of its patch in x
    const i64 row = pixel / c.columns;
    return ((row / c.rows * c.height + row % c.rows * c.stride) * c.width + pixel % c.columns * c.stride) * c.inputs;
  }

  Matrix patches(Range block, Matrix room) const {
    if (!gathers) return {c.x + block.first * depth, depth};
    const i64 kernel = c.kernel, length = kernel * c.inputs, down = c.width * c.inputs, right = c.stride * c.inputs;
    const float *end = c.x + c.samples * c.height * down, *from = nullptr;
    for (i64 p = 0, left = 0; p < block.size; p++, left--, from += right) {
      if (!left) from = c.x + corner(block.first + p), left = c.columns - (block.first + p) % c.columns;
      float *to = room[p];  // whole vectors: what follows overwrites the excess
      if (length <= LANES && end - from >= (kernel - 1) * down + LANES)
        for (i64 row = 0; row < kernel; row++) save(to + row * length, load(from + row * down));
      else
        for (i64 row = 0; row < kernel; row++)
          for (i64 i = 0; i < length; i += LANES)
            save(to + row * length + i, load(from + row * down + i, end - (from + row * down + i)));
      clear(to + kernel * length, PANEL);
    }
    return room;
  }

  void scatter(Range block, Range channels, Matrix dx) const {
    for (i64 p = 0; p < block.size; p++)
      copy({c.dx + corner(block.first + p) + channels.first, 0}, dx.from(p, 0), 1, channels.size);
  }
};

}  // namespace

// The backward pass if there is a dy, otherwise the forward pass
extern "C" bool manyhands_direct(Team *team, const Convolution *c) {
  return c->dy ? Direct(*team, *c).backward() : Direct(*team, *c).forward();
}
