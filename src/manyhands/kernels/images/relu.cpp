// A ReLU that follows no norm, and its gradient.
#include "../cpp/team.h"

struct Gate {  // as in relu.py
  i64 size;
  float *signs, *values, *result;
};

// Copy numbers, but write zeros where the signs are not positive. NaN stays.
extern "C" bool manyhands_gate(Team *team, const Gate *gate) {
  enum { JOB = 16384, AHEAD = 1024 };  // floats
  team->run_in_reverse(pieces(gate->size, JOB), [&](i64 job, float *) {
    const Gate g = *gate;
    const Range some = Range{0, g.size}.piece(job, JOB);
    for (i64 i = some.first; i < some.end(); i += LANES) {
      __builtin_prefetch(g.signs + i + AHEAD, 0, 2), __builtin_prefetch(g.values + i + AHEAD, 0, 2);
      __builtin_prefetch(g.result + i + AHEAD, 0, 2);
      save(g.result + i, load(g.signs + i) <= 0 ? V{} : load(g.values + i));
    }
  });
  return true;
}
