// Products of matrices of any size and layout, on all threads of a team.
#pragma once
#include "strided.h"

// As in layers.py: c = (c +) a b for each sample. The numbers in a row of c are neighbours.
struct Matmul {
  i64 samples, rows, depth, columns;
  Strided a, b, c;
  i64 adds;
  i64 chain;  // so many terms of a sum are added up from 0, and then to c. Nothing else decides about the rounding.
};

// The floats that a product with such chains needs at the start of the team's memory, and for each thread.
// A thread needs none if there is only one chain, and the numbers in a row of `a` are neighbours.
i64 matmul_shared(i64 chain);
i64 matmul_own(i64 chain);

void matmul(const Team &team, const Matmul &product);
