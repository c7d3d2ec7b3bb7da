// Tensors of PyTorch with any sizes and strides, and their copies in the form that products take.
#pragma once
#include "../cpp/products.h"
#include "../cpp/tokens.h"

struct Strided {  // as in layers.py: [samples, heads, rows, columns]
  float *at;
  i64 sample, head, down, right;  // strides

  Strided of(i64 s, i64 h) const { return {at + s * sample + h * head, sample, head, down, right}; }
  Strided from(i64 row, i64 column) const { return {at + row * down + column * right, sample, head, down, right}; }
  Strided transposed() const { return {at, sample, head, right, down}; }
};

// Copy a matrix, and add zeros until its rows and columns are multiples of PANEL.
static OUT_OF_LINE void pack(Matrix to, Strided from, i64 rows, i64 columns) {
  i64 done_rows = 0, done_columns = columns / PANEL * PANEL;
  if (from.right == 1) copy(to, {from.at, from.down}, done_rows = rows, done_columns);
  else if (from.down == 1) copy_transposed(to, {from.at, from.right}, done_columns, done_rows = rows / PANEL * PANEL);
  for (i64 r = done_columns < columns ? 0 : done_rows; r < padded(rows); r++)
    for (i64 c = r < done_rows ? done_columns : 0; c < padded(columns); c++)
      to[r][c] = r < rows && c < columns ? *from.from(r, c).at : 0;
}

// Copy a matrix without its padding, into one whose numbers in a row are neighbours.
static OUT_OF_LINE void unpack(Strided to, Matrix from, i64 rows, i64 columns) {
  for (i64 r = 0; r < rows; r++)
    for (i64 c = 0; c < columns; c += LANES) save(to.from(r, c).at, load(from[r] + c), columns - c);
}
