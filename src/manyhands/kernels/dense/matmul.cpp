// See matmul.h. The blocks are those of Goto & van de Geijn (2008): all threads copy b into narrow strips, and each
// multiplies some rows of `a`, which stay in its cache, with one strip after the other.
#include "matmul.h"

namespace {

enum { HEIGHT = 128, DEPTH = 512 };                  // the most rows of a job, and its depth unless a chain is longer
enum { WIDEST = SUMS / 6, STRIP = WIDEST * LANES };  // vectors and floats in a row of a strip
enum { PACKED = 1 << 20 };                           // the most floats of b that are copied at once

i64 strip_floats(i64 depth) { return spread(padded(depth) * STRIP); }

struct Job {  // c = (c +) a b, where b is a strip
  Matrix a, c;
  const float *b;
  i64 rows, depth, columns, chain;
  bool adds;
};

template <int ROWS, int N> INLINE void add_terms(V (&sums)[ROWS][N], const float *(&a)[ROWS], int k, const float *b) {
  V vectors[N];
  UNROLL for (int n = 0; n < N; n++) vectors[n] = load(b + k * STRIP + n * LANES);
  UNROLL for (int r = 0; r < ROWS; r++) {
    const V factor = all(a[r][k]);
    UNROLL for (int n = 0; n < N; n++) sums[r][n] = fma(factor, vectors[n], sums[r][n]);
  }
}

// ROWS rows and N vectors of c, whose sums stay in registers. The loop has few other instructions, which matters if
// another thread has the same core. It fetches a sixteenth of the next strip, from `ahead` on.
template <int ROWS, int N> OUT_OF_LINE void tile(const Job &job, i64 row, i64 column, const float *&ahead) {
  const Matrix c = job.c.from(row, column);
  const float *a[ROWS], *b = job.b + column, *fetched = ahead;
  UNROLL for (int r = 0; r < ROWS; r++) {
    a[r] = job.a[row + r];
    UNROLL for (int n = 0; n < N * LANES; n += PANEL) __builtin_prefetch(c[r] + n);
  }
  for (i64 done = 0; done < job.depth; done += job.chain) {
    V sums[ROWS][N];
    UNROLL for (int r = 0; r < ROWS; r++) UNROLL for (int n = 0; n < N; n++) sums[r][n] = V{};
    i64 left = smaller(job.chain, job.depth - done);
    for (; left >= PANEL; left -= PANEL, b += PANEL * STRIP) {
      UNROLL for (int n = 0; n < N * LANES; n += PANEL) __builtin_prefetch(fetched, 0, 2), fetched += PANEL;
      UNROLL for (int k = 0; k < PANEL; k++) add_terms(sums, a, k, b);
      UNROLL for (int r = 0; r < ROWS; r++) advance(a[r], PANEL);
    }
    for (; left; left--, b += STRIP) {
      add_terms(sums, a, 0, b);
      UNROLL for (int r = 0; r < ROWS; r++) advance(a[r], 1);
    }
    const i64 count = N > 1 ? (i64)LANES : job.columns - column;
    if (job.adds || done)
      UNROLL for (int r = 0; r < ROWS; r++) UNROLL for (int n = 0; n < N; n++)
        sums[r][n] += load(c[r] + n * LANES, count);
    UNROLL for (int r = 0; r < ROWS; r++) UNROLL for (int n = 0; n < N; n++) save(c[r] + n * LANES, sums[r][n], count);
  }
  ahead = fetched;
}

template <int N> void multiply_columns(const Job &job, i64 column) {
  const float *ahead = job.b + strip_floats(job.depth);
  for (i64 row = 0, left; (left = job.rows - row);) {
    if (left >= 6 && left != 8) tile<6, N>(job, row, column, ahead), row += 6;
    else if (left >= 4) tile<4, N>(job, row, column, ahead), row += 4;
    else tile<1, N>(job, row++, column, ahead);
  }
}

// Copy b into strips [samples, strips, depth, STRIP] at the start of the team's memory. Jobs read neighbouring numbers.
void pack_strips(const Team &team, const Matmul &m) {
  const i64 strips = pieces(m.columns, STRIP), size = strip_floats(m.depth);
  const bool by_rows = m.b.right == 1;
  const i64 jobs = by_rows ? pieces(m.depth, PANEL) : strips;
  team.run(m.samples * jobs, [&](i64 job, float *) {
    const Strided b = m.b.of(job / jobs, 0);
    float *to = team.memory + job / jobs * strips * size;
    if (!by_rows) {
      const Range columns = Range{0, m.columns}.piece(job % jobs, STRIP);
      return pack({to + job % jobs * size, STRIP}, b.from(0, columns.first), m.depth, columns.size);
    }
    const Range rows = Range{0, m.depth}.piece(job % jobs, PANEL);
    for (i64 r = rows.first, columns = m.columns; r < rows.end(); r++) {
      const float *from = b.from(r, 0).at;
      float *row = to + r * STRIP;
      for (i64 c = 0; c < columns; c += STRIP, row += size)
        UNROLL for (int i = 0; i < STRIP; i += LANES) {
          if (i % PANEL == 0) __builtin_prefetch(from + 2 * b.down + c + i);
          save(row + i, load(from + c + i, columns - c - i));
        }
    }
  });
}

// The memory of a thread begins with the number of the block of `a` that it has copied. The copy follows.
i64 &copied_block(float *memory) { return *(i64 *)memory; }

// Jobs are small, so that a fast thread can help a slow one. Those of a thread mostly have the same block of `a`.
void multiply_strips(const Team &team, const Matmul &m, bool copies_a) {
  const i64 strips = pieces(m.columns, STRIP), blocks = pieces(m.rows, HEIGHT), height = padded(pieces(m.rows, blocks));
  for (i64 thread = 0; copies_a && thread < team.threads; thread++) copied_block(team.memory_of(thread)) = -1;
  team.run(m.samples * blocks * strips, [&](i64 number, float *memory) {
    const i64 block = number / strips, strip = number % strips, sample = block / blocks;
    const Range rows = Range{0, m.rows}.piece(block % blocks, height);
    const Range columns = Range{0, m.columns}.piece(strip, STRIP);
    const Strided a = m.a.of(sample, 0).from(rows.first, 0), c = m.c.of(sample, 0).from(rows.first, columns.first);
    const float *b = team.memory + (sample * strips + strip) * strip_floats(m.depth);
    Job job{{a.at, a.down}, {c.at, c.down}, b, rows.size, m.depth, columns.size, m.chain, m.adds != 0};
    if (copies_a) {
      job.a = {memory + PANEL, spread(padded(m.depth))};
      if (copied_block(memory) != block) pack(job.a, a, rows.size, m.depth);
      copied_block(memory) = block;
    }
    if (columns.size == STRIP) multiply_columns<WIDEST>(job, 0);
    else for (i64 column = 0; column < columns.size; column += LANES) multiply_columns<1>(job, column);
  });
}

}  // namespace

i64 matmul_shared(i64 chain) { return larger(PACKED, strip_floats(chain)); }
i64 matmul_own(i64 chain) { return PANEL + HEIGHT * spread(padded(larger(DEPTH, chain))); }

void matmul(const Team &team, const Matmul &m) {
  const i64 chains = pieces(m.depth, m.chain), most_chains = larger(1, DEPTH / m.chain);
  const i64 depth = m.chain * pieces(chains, pieces(chains, most_chains));
  const i64 strips = larger(1, PACKED / strip_floats(depth));
  PIECES(samples, (Range{0, m.samples}), larger(1, strips / pieces(m.columns, STRIP)))
    PIECES(columns, (Range{0, m.columns}), strips * STRIP)
      PIECES(deep, (Range{0, m.depth}), depth) {
        const Strided a = m.a.of(samples.first, 0).from(0, deep.first);
        const Strided b = m.b.of(samples.first, 0).from(deep.first, columns.first);
        const Strided c = m.c.of(samples.first, 0).from(0, columns.first);
        const Matmul part{samples.size, m.rows, deep.size, columns.size, a, b, c, m.adds || deep.first, m.chain};
        pack_strips(team, part);
        multiply_strips(team, part, a.right != 1 || deep.size < m.depth);
      }
}

// It chooses the chains itself.
extern "C" bool manyhands_matmul(Team *team, Matmul *m) {
  m->chain = padded(pieces(m->depth, pieces(m->depth, DEPTH)));
  if (!team->reserve(matmul_shared(m->chain), matmul_own(m->chain))) return false;
  matmul(*team, *m);
  return true;
}
