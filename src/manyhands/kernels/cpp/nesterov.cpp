// DiLoCo's outer step in one pass through memory, with the same bits as in `updates/nesterov.py`.
#include "vectors.h"

extern "C" void manyhands_nesterov(float *weights, const float *gradient, float *velocity, i64 size, float lr,
                                   float momentum) {
  for (; size > 0; size -= LANES, weights += LANES, gradient += LANES, velocity += LANES) {
    const V g = load(gradient, size), v = load(velocity, size) * momentum + g;
    save(velocity, v, size);
    save(weights, load(weights, size) - (v * momentum + g) * lr, size);
  }
}
