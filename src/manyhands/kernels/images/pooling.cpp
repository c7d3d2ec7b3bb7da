// Max pooling. As in PyTorch, the first of equal maxima gets the gradient, and NaN is larger than any number.
#include "../cpp/team.h"

struct Pooling {                          // as in pooling.py
  i64 samples, height, width, channels;   // of x
  i64 rows, columns;                      // of y
  i64 kernel, stride, padding;
  float *x, *y;                           // or their gradients
  int32_t *chosen;                        // for each number of y, the pixel of its sample that it comes from
};

namespace {

// visit(rows, columns, place in y) for each window of a sample
template <class Visit> INLINE void for_each_window(const Pooling &p, i64 sample, const Visit &visit) {
  const auto inside = [&](i64 output, i64 size) {
    const i64 start = output * p.stride - p.padding, first = larger(start, 0);
    return Range{first, smaller(start + p.kernel, size) - first};
  };
  for (i64 row = 0, at = sample * p.rows * p.columns * p.channels; row < p.rows; row++)
    for (i64 column = 0; column < p.columns; column++, at += p.channels)
      visit(inside(row, p.height), inside(column, p.width), at);
}

}  // namespace

extern "C" bool manyhands_pool(Team *team, const Pooling *pooling) {
  team->run(pooling->samples, [&](i64 sample, float *) {
    const Pooling p = *pooling;
    const float *x = p.x + sample * p.height * p.width * p.channels;
    for_each_window(p, sample, [&](Range rows, Range columns, i64 at) {
      for (i64 c = 0; c < p.channels; c += LANES) {
        V largest = all(-__builtin_inff());
        M chosen = M{} + (int32_t)(rows.first * p.width + columns.first);
        for (i64 row = rows.first; row < rows.end(); row++)
          for (i64 pixel = row * p.width + columns.first; pixel < row * p.width + columns.end(); pixel++) {
            __builtin_prefetch(x + (pixel + p.stride * p.width) * p.channels + c, 0, 2);
            const V value = load(x + pixel * p.channels + c);
            const M here = M{} + (int32_t)pixel;
            chosen = value > largest ? here : chosen, largest = value > largest ? value : largest;
            largest = value != value ? value : largest;
          }
        save(p.y + at + c, largest), save((float *)p.chosen + at + c, (V)chosen);
      }
    });
  });
  return true;
}

extern "C" bool manyhands_pool_backward(Team *team, const Pooling *pooling) {
  team->run(pooling->samples, [&](i64 sample, float *) {
    const Pooling p = *pooling;
    float *dx = p.x + sample * p.height * p.width * p.channels;
    const bool once = p.kernel == p.stride && !p.padding && p.height % p.kernel == 0 && p.width % p.kernel == 0;
    if (!once) clear(dx, p.height * p.width * p.channels);
    for_each_window(p, sample, [&](Range rows, Range columns, i64 at) {
      for (i64 row = rows.first; row < rows.end(); row++)
        for (i64 pixel = row * p.width + columns.first; pixel < row * p.width + columns.end(); pixel++)
          for (i64 c = 0; c < p.channels; c += LANES) {
            float *to = dx + pixel * p.channels + c;
            __builtin_prefetch(to + p.stride * p.width * p.channels, 0, 2);
            const V own = (M)load((float *)p.chosen + at + c) == (int32_t)pixel ? load(p.y + at + c) : V{};
            save(to, once ? own : load(to) + own);
          }
    });
  });
  return true;
}
