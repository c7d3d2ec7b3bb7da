// A step of stochastic gradient descent.
#pragma once
#include "vectors.h"

struct Descent {  // of optimizers.py, with the other terms of loss.py; a missing vector is null
  const float *offset, *anchor;
  float *velocity;
  float pull, lr, momentum, decay;  // decay: of the weights, per step
  float shrink, push;               // with Nesterov momentum, or without any: lr times decay, and lr times momentum
};

// Changes the weights and the velocity as PyTorch does, from `first` to `end`. CLEARS: the gradient.
template <bool CLEARS> static void descend(const Descent by, float *weights, float *gradient, i64 first, i64 end) {
  for (i64 i = first; i < end; i += LANES) {
    const i64 left = end - i;
    if (!CLEARS) {  // these models are too large for the cache
      __builtin_prefetch(weights + i + 1024, 0, 2), __builtin_prefetch(gradient + i + 1024, 0, 2);
      if (by.velocity) __builtin_prefetch(by.velocity + i + 1024, 0, 2);
    }
    V w = load(weights + i, left), g = load(gradient + i, left);
    if (by.offset) g += load(by.offset + i, left);
    if (by.anchor) g = fma(all(-by.pull), load(by.anchor + i, left), fma(all(by.pull), w, g));
    V velocity = g;
    if (by.velocity) {
      velocity = fma(all(by.momentum), load(by.velocity + i, left), g);
      if (by.decay) velocity = fma(all(by.decay), w, velocity);
      save(by.velocity + i, velocity, left);
    }
    if (by.shrink) w = fma(all(-by.shrink), w, w);
    w = fma(all(-by.lr), by.push ? g : velocity, w);
    if (by.push) w = fma(all(-by.push), velocity, w);
    save(weights + i, w, left);
    if (CLEARS) save(gradient + i, V{}, left);
  }
}
