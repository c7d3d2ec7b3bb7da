// Activation functions and their gradients.
#include "../cpp/team.h"
#include "../cpp/tokens.h"

namespace {

enum Kind : i64 { GELU, TANH_GELU, SILU };

struct Activation {  // as in layers.py
  i64 kind, size;
  float *x, *dy, *result;  // the result is the gradient if there is a dy
};

template <Activated function(V)> void activate(const Team &team, const Activation a) {
  enum { JOB = 16384 };  // floats
  team.run(pieces(a.size, JOB), [a](i64 job, float *) {
    const i64 first = job * JOB, end = smaller(first + JOB, a.size);
    if (a.dy)
      for (i64 i = first; i < end; i += LANES)
        save(a.result + i, function(load(a.x + i, end - i)).derivative * load(a.dy + i, end - i), end - i);
    else
      for (i64 i = first; i < end; i += LANES) save(a.result + i, function(load(a.x + i, end - i)).value, end - i);
  });
}

}  // namespace

extern "C" bool manyhands_activate(Team *team, const Activation *a) {
  switch (a->kind) {
    case GELU: activate<gelu>(*team, *a); break;
    case TANH_GELU: activate<tanh_gelu>(*team, *a); break;
    case SILU: activate<silu>(*team, *a);
  }
  return true;
}
