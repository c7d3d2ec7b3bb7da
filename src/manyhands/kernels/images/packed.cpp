// Products whose strides the compiler knows, so that no instruction computes addresses. They have the bits of
// products.cpp, and make Winograd's method about 4 % faster with AVX2.
#include "convolution.h"

namespace {

// ROWS rows and PANEL columns of a product. A and B: the floats in a row of a, and in one of all other matrices.
template <int ROWS, bool TRANSPOSED, int A, int B>
INLINE void block(const Product &p, i64 row, i64 column, Upcoming &upcoming) {
  constexpr int N = PANEL / LANES;
  const float *a = p.a.at + (TRANSPOSED ? row : row * A), *b = p.b.at + column;
  V sums[ROWS][N];
  UNROLL for (int r = 0; r < ROWS; r++) UNROLL for (int n = 0; n < N; n++) sums[r][n] = V{};
  for (i64 done = 0; done < (TRANSPOSED ? p.depth : A); done += PANEL) {
    const Matrix ahead = upcoming.take();
    UNROLL for (int i = 0; i < PANEL; i += 2) __builtin_prefetch(ahead[i], 0, 2);  // Winograd asks for up to 8 lines
    _Pragma("GCC unroll 4") for (int step = 0; step < PANEL; step++, a += TRANSPOSED ? A : 1, b += B) {
      V right[N];
      UNROLL for (int n = 0; n < N; n++) right[n] = load(b + n * LANES);
      UNROLL for (int r = 0; r < ROWS; r++) {
        const V factor = all(a[TRANSPOSED ? r : r * A]);
        UNROLL for (int n = 0; n < N; n++) sums[r][n] = fma(factor, right[n], sums[r][n]);
      }
    }
  }
  const i64 corner = row * B + column;
  if (p.base.at)
    UNROLL for (int r = 0; r < ROWS; r++)
      UNROLL for (int n = 0; n < N; n++) sums[r][n] += load(p.base.at + corner + r * B + n * LANES);
  UNROLL for (int r = 0; r < ROWS; r++)
    UNROLL for (int n = 0; n < N; n++) save(p.c.at + corner + r * B + n * LANES, sums[r][n]);
}

template <bool TRANSPOSED, int A, int B> OUT_OF_LINE void blocks(const Product p, Upcoming &upcoming) {
  for (i64 row = 0, left; (left = p.rows - row);) {
    const bool takes_six = left >= 6 && left != 8;
    for (int column = 0; column < B; column += PANEL)
      if (takes_six) block<6, TRANSPOSED, A, B>(p, row, column, upcoming);
      else block<4, TRANSPOSED, A, B>(p, row, column, upcoming);
    row += takes_six ? 6 : 4;
  }
}

// Compute a product if its rows have 16, 32 or 64 floats, and the blocks cover it. Returns whether it has.
template <bool TRANSPOSED, int A = 16, int B = 16> bool try_blocks(const Product &p, Upcoming &upcoming) {
  if constexpr (LANES != 8 || A > 64) return false;
  else if constexpr (B > 64) return try_blocks<TRANSPOSED, 2 * A, 16>(p, upcoming);
  else if (p.a.stride != A || p.columns != B) return try_blocks<TRANSPOSED, A, 2 * B>(p, upcoming);
  else {
    const bool covered = p.rows >= 4 && p.rows % 2 == 0 && p.depth % PANEL == 0;
    if (covered) blocks<TRANSPOSED, A, B>(p, upcoming);
    return covered;
  }
}

}  // namespace

void multiply_packed(const Product &product, Upcoming &upcoming) {
  if (!try_blocks<false>(product, upcoming)) multiply(product, upcoming);
}

void multiply_packed_transposed(const Product &product, Upcoming &upcoming) {
  if (!try_blocks<true>(product, upcoming)) multiply_transposed(product, upcoming);
}
