// Products and copies of matrices that fit into the processor's cache.
#pragma once
#include "team.h"

struct Matrix {
  float *at;
  i64 stride;  // from a row to the next

  float *operator[](i64 row) const { return at + row * stride; }
  Matrix from(i64 row, i64 column) const { return {at + row * stride + column, stride}; }
};

// What is needed next. Products fetch it line by line while they compute, which hides the time of the memory.
class Upcoming {
 public:
  explicit Upcoming(i64 lines_at_a_time) : pace(lines_at_a_time) {}

  void add(Matrix m, i64 rows, i64 columns) {
    if (m.stride == columns) columns *= rows, rows = smaller(rows, 1);
    if (rows > 0 && columns > 0) regions[count++] = {m, rows, columns};
  }
  INLINE Matrix take() {  // the next PANEL addresses to fetch, as rows
    if (next >= end) {
      if (!count) return {(float *)this, 0};
      Region &r = regions[count - 1];
      next = r.rest.at, end = next + r.columns, r.rest.at += r.rest.stride, count -= !--r.rows;
    }
    next += pace * PANEL;
    return {next - pace * PANEL, pace};
  }

 private:
  struct Region { Matrix rest; i64 rows, columns; } regions[3];
  float *next = nullptr, *end = nullptr;
  i64 count = 0, pace;
};

// c [rows, columns] = a [rows, depth] b [depth, columns], plus `base` unless that is null. It may be c, or have the
// stride 0. The columns and the depth are multiples of PANEL.
struct Product { i64 rows, depth, columns; Matrix a, b, c, base; };

void multiply(const Product &product, Upcoming &upcoming);
void multiply_transposed(const Product &product, Upcoming &upcoming);  // a is [depth, rows], of any depth

void copy(Matrix to, Matrix from, i64 rows, i64 columns);
void copy_transposed(Matrix to, Matrix from, i64 rows, i64 columns);  // sizes of `from`; both are multiples of PANEL
void add_rows(float *to, Matrix from, i64 rows, i64 columns);
