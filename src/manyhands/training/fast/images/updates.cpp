// Passes over all weights, on several threads.
#include "../descent.h"
#include "team.h"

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
    for (i64 i = some.first; i < some.end(); i += LANES) save(u->gradient + i, all(u->zero), some.end() - i);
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
