// The threads and the memory of the kernels for layers of images. Images are [samples, rows, columns, channels].
//
// A kernel divides its work into jobs that write to different places. The order of each sum depends only on the shapes,
// so any number of threads gives the same bits.
#pragma once
#include "../vectors.h"

enum { PANEL = 16 };  // floats in a cache line; numbers of channels are multiples of it

// A distance between rows. An odd number of cache lines spreads them over all sets of the cache.
static inline i64 spread(i64 floats) { return floats | PANEL; }

struct Range {
  i64 first, size;

  i64 end() const { return first + size; }
  Range part(i64 index, i64 parts) const {
    return {first + size * index / parts, size * (index + 1) / parts - size * index / parts};
  }
  Range piece(i64 index, i64 most) const { return {first + index * most, smaller(most, size - index * most)}; }
};

// A loop over the pieces of a range, each with at most `most` members
#define PIECES(name, range, most)                          \
  for (Range name = (range).piece(0, most); name.size > 0; \
       name = {name.end(), smaller(most, (range).end() - name.end())})

struct Team {                                                   // as in team.py
  void (*launch)(void (*)(void *), void *, unsigned, unsigned);  // GOMP_parallel of PyTorch's OpenMP
  i64 threads;
  float *memory;
  i64 capacity, shared, own;  // floats: that there are, that all threads need together, and that each needs

  // If this is false, a kernel returns at once, and is called again with enough memory. The shared part comes first.
  bool reserve(i64 for_all, i64 for_each) {
    shared = pieces(for_all, PANEL) * PANEL, own = pieces(for_each, PANEL) * PANEL;
    return shared + threads * own <= capacity;
  }

  // Call job(number, memory of the thread) for all numbers below `jobs`, and wait for them.
  template <class Job> void run(i64 jobs, const Job &job) const {
    struct Work { const Team &team; const Job &job; i64 jobs, taken, joined; } work{*this, job, jobs, 0, 0};
    const auto help = [](void *address) {
      Work &w = *(Work *)address;
      float *own = w.team.memory + w.team.shared + __atomic_fetch_add(&w.joined, 1, __ATOMIC_RELAXED) * w.team.own;
      for (i64 number; (number = __atomic_fetch_add(&w.taken, 1, __ATOMIC_RELAXED)) < w.jobs;) w.job(number, own);
    };
    if (threads > 1 && jobs > 1) launch(help, &work, threads, 0);
    else help(&work);
  }
};
