// Passes over all weights, on several threads.
#include "../cpp/descent.h"
#include "../cpp/team.h"

struct Update {  // as in updates.py
  i64 size;
  float zero;
  Descent by;
  float *weights, *gradient;
};

enum { JOB = 65536 };  // floats

extern "C" bool manyhands_clear(Team *team, const Update *u) {
  team->run(pieces(u->size, JOB), [&](i64 job, float *) {
    const Range some = Range{0, u->size}.piece(job, JOB);
    const V zero = all(u->zero);
    for (float *at = u->gradient + some.first, *end = at + some.size; at < end; at += LANES) {
      __builtin_prefetch(at + 1024, 0, 2);
      save(at, zero, end - at);
    }
  });
  return true;
}

extern "C" bool manyhands_descend(Team *team, const Update *u) {
  team->run(pieces(u->size, JOB), [&](i64 job, float *) {
    const Range some = Range{0, u->size}.piece(job, JOB);
    descend<false>(u->by, u->weights, u->gradient, some.first, some.end());
  });
  return true;
}
