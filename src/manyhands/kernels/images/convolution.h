// What the two kernels for convolutions, winograd.cpp and direct.cpp, have in common.
#pragma once
#include "../cpp/products.h"

struct Convolution {                       // as in convolution.py
  i64 samples, height, width, inputs;      // of x
  i64 rows, columns, outputs;              // of y
  i64 kernel, stride, top, left;           // the last two: zeros above and before x
  i64 tile;                                // outputs along a side of Winograd's tiles
  float *x, *weight, *bias, *y;            // the forward pass writes y; the bias may be null
  float *dy, *dx, *dweight, *dbias;        // the backward pass writes dx, and adds to the last two; each may be null
};

enum { MOST_PARTS = 8 };  // of a batch, whose gradients of the weights are computed apart, and then added in order

// Add the gradients of the parts, each with those of `weights` weights and then those of the biases.
static inline void add_parts(const Team &team, const Convolution &c, Matrix gradients, i64 parts, i64 weights) {
  const i64 most = 16384;
  if (c.dbias) add_rows(c.dbias, gradients.from(0, weights), parts, c.outputs);
  if (c.dweight) team.run(pieces(weights, most), [&](i64 job, float *) {
    const Range some = Range{0, weights}.piece(job, most);
    add_rows(c.dweight + some.first, gradients.from(0, some.first), parts, some.size);
  });
}

// As multiply and multiply_transposed, for matrices without gaps between their rows
void multiply_packed(const Product &product, Upcoming &upcoming);
void multiply_packed_transposed(const Product &product, Upcoming &upcoming);
