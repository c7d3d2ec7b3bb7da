// The threads and the memory of the kernels. Images are [samples, rows, columns, channels].
//
// A kernel divides its work into jobs that write to different places. The order of each sum depends only on the shapes,
// so any number of threads gives the same bits.
#pragma once
#include "vectors.h"

enum { PANEL = 16 };  // floats in a cache line; numbers of channels are multiples of it
enum { MOST_THREADS = 128 };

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

struct OpenMP {  // functions of PyTorch's, as in openmp.py
  struct Location { int32_t reserved, flags, unused[2]; const char *source; };  // ident_t in LLVM's kmp.h
  typedef void (*Routine)(void *);

  int (*thread_number)();
  void (*gnu_parallel)(Routine, void *, unsigned, unsigned);  // null on Windows, which has only the next three
  void (*fork_call)(const Location *, int32_t, void (*)(int32_t *, int32_t *, Routine, void *), ...);
  void (*push_threads)(const Location *, int32_t, int32_t);
  int32_t (*global_number)(const Location *);

  // Call routine(data) on at most so many threads, and wait for all of them.
  void launch(Routine routine, void *data, i64 threads) const {
    if (gnu_parallel) return gnu_parallel(routine, data, threads, 0);
    static const Location here = {0, 2, {}, ";unknown;unknown;0;0;;"};  // 2: KMP_IDENT_KMPC
    push_threads(&here, global_number(&here), threads);
    fork_call(&here, 2, [](int32_t *, int32_t *, Routine routine, void *data) { routine(data); }, routine, data);
  }
};

struct Team {  // as in team.py
  OpenMP openmp;
  i64 threads;
  float *memory;
  i64 capacity, shared, own;  // floats: that there are, that all threads need together, and that each needs

  // If this is false, a kernel returns at once, and is called again with enough memory. The shared part comes first.
  bool reserve(i64 for_all, i64 for_each) {
    shared = pieces(for_all, PANEL) * PANEL, own = pieces(for_each, PANEL) * PANEL;
    return shared + threads * own <= capacity;
  }

  float *memory_of(i64 thread) const { return memory + shared + thread * own; }

  // Call job(number, memory of the thread) for all numbers below `jobs`, and wait for them.
  //
  // Each thread begins with its own part of the jobs, whose samples the last kernel has left in its cache, and then
  // helps the others. In `reverse`, it begins at the end of that part, which was used last.
  template <class Job> void run(i64 jobs, const Job &job, bool reverse = false) const {
    struct alignas(64) { i64 taken; } counts[MOST_THREADS];
    const i64 parts = jobs > 1 ? smaller(threads, MOST_THREADS) : 1;
    for (i64 part = 0; part < parts; part++) counts[part].taken = 0;
    auto work = [&] {
      const i64 thread = parts > 1 ? openmp.thread_number() : 0;
      for (i64 part = thread; part < thread + parts; part++) {
        const Range some = Range{0, jobs}.part(part % parts, parts);
        for (i64 i; (i = __atomic_fetch_add(&counts[part % parts].taken, 1, __ATOMIC_RELAXED)) < some.size;)
          job(reverse ? some.end() - 1 - i : some.first + i, memory_of(thread));
      }
    };
    if (parts > 1) openmp.launch([](void *address) { (*(decltype(work) *)address)(); }, &work, parts);
    else work();
  }
  template <class Job> void run_in_reverse(i64 jobs, const Job &job) const { run(jobs, job, true); }
};
