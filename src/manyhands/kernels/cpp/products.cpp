// See products.h. Each number of a product is one chain of fused multiply-adds, whatever the size of a vector.
#include "products.h"

enum { WIDEST = SUMS / 6 };  // vectors in a row of a block

// ROWS rows and N vectors of a product, whose sums stay in registers. STRIDE: of a, if it is known.
template <int ROWS, int N, bool TRANSPOSED, int STRIDE = 0>
static OUT_OF_LINE void block(const Product &p, i64 row, i64 column, Upcoming &upcoming) {
  const i64 a_stride = STRIDE ? STRIDE : p.a.stride, b_stride = p.b.stride, depth = p.depth;
  const float *a = TRANSPOSED ? p.a.at + row : p.a[row], *b = p.b.at + column;
  V sums[ROWS][N];
  UNROLL for (int r = 0; r < ROWS; r++) UNROLL for (int n = 0; n < N; n++) sums[r][n] = V{};
  const Matrix c = p.c.from(row, column);
  for (int r = 0; r < ROWS; r++) UNROLL for (int n = 0; n < N * LANES; n += PANEL) __builtin_prefetch(c[r] + n);
  for (i64 done = 0; done < depth; done += PANEL) {
    Matrix ahead = upcoming.take();
    if (!TRANSPOSED) UNROLL for (int r = 0; r < ROWS; r++) __builtin_prefetch(a + ROWS * a_stride + r * a_stride);
    const i64 steps = TRANSPOSED ? smaller(PANEL, depth - done) : PANEL;
    _Pragma("GCC unroll 4") for (i64 step = 0; step < steps; step++, a += TRANSPOSED ? a_stride : 1, b += b_stride) {
      __builtin_prefetch(ahead.at, 0, 2), ahead.at += ahead.stride;
      V right[N];
      UNROLL for (int n = 0; n < N; n++) right[n] = load(b + n * LANES);
      UNROLL for (int r = 0; r < ROWS; r++) {
        const V factor = all(a[TRANSPOSED ? r : r * a_stride]);
        UNROLL for (int n = 0; n < N; n++) sums[r][n] = fma(factor, right[n], sums[r][n]);
      }
    }
  }
  if (p.base.at) {
    const Matrix base = p.base.from(row, column);
    UNROLL for (int r = 0; r < ROWS; r++) UNROLL for (int n = 0; n < N; n++) sums[r][n] += load(base[r] + n * LANES);
  }
  UNROLL for (int r = 0; r < ROWS; r++) UNROLL for (int n = 0; n < N; n++) save(c[r] + n * LANES, sums[r][n]);
}

// The columns from this one on, N vectors at a time, and the rest in narrower blocks
template <int N, bool TRANSPOSED> static void columns(const Product &p, i64 column, Upcoming &upcoming) {
  constexpr int ROWS = N == WIDEST ? 6 : 8;
  auto whole = block<ROWS, N, TRANSPOSED>;
  if constexpr (!TRANSPOSED && N < WIDEST)  // narrow blocks spend much of their time on addresses
    whole = p.a.stride == 16 ? block<ROWS, N, false, 16> : p.a.stride == 32 ? block<ROWS, N, false, 32> : whole;
  for (; column + N * LANES <= p.columns; column += N * LANES)
    for (i64 row = 0, left; (left = p.rows - row);) {
      if (left >= ROWS && left != ROWS + 2) whole(p, row, column, upcoming), row += ROWS;
      else if (left >= 4) block<4, N, TRANSPOSED>(p, row, column, upcoming), row += 4;
      else block<1, N, TRANSPOSED>(p, row++, column, upcoming);
    }
  if constexpr (N * LANES > PANEL) columns<N - 1, TRANSPOSED>(p, column, upcoming);
}

void multiply(const Product &product, Upcoming &upcoming) { columns<WIDEST, false>(product, 0, upcoming); }
void multiply_transposed(const Product &product, Upcoming &upcoming) { columns<WIDEST, true>(product, 0, upcoming); }

void copy(Matrix to, Matrix from, i64 rows, i64 columns) {
  for (i64 r = 0; r < rows; r++)
    for (i64 c = 0; c < columns; c += LANES) {
      __builtin_prefetch(from[r + 4] + c);
      save(to[r] + c, load(from[r] + c));
    }
}

void copy_transposed(Matrix to, Matrix from, i64 rows, i64 columns) {
  for (i64 r = 0; r < rows; r += LANES)
    for (i64 c = 0; c < columns; c += LANES) {
      V square[LANES];
      const float *source = from[r] + c;
      UNROLL for (int i = 0; i < LANES; i++, advance(source, from.stride)) {
        __builtin_prefetch(source + LANES * from.stride);
        square[i] = load(source);
      }
      transpose(square);
      UNROLL for (int i = 0; i < LANES; i++) save(to[c + i] + r, square[i]);
    }
}

void add_rows(float *to, Matrix from, i64 rows, i64 columns) {
  PIECES(some, (Range{0, rows}), 32)
    for (i64 c = 0; c < columns; c += LANES) {
      V sum = {};
      for (i64 r = some.first; r < some.end(); r++) sum += load(from[r] + c);
      save(to + c, load(to + c) + sum);
    }
}
