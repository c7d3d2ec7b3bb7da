// The scales of rows and columns. `updates/eden_scales.py` describes them, and gives the same bits.
#pragma once
#include "small_numbers.h"

struct TensorPlace {
  i64 start, size, place, first_block, rows, columns, first_measure;
};

namespace {

const int32_t LEVEL_SHIFT = 21, LOWEST_BASE = 108, MOST_EXCESS = 127;
const i64 NEARBY = 1024;  // so many numbers stay in the first cache

// The levels of two vectors. In arrays of such pairs, number n has the index `paired_index(n)`.
INLINE Pairs levels_of(V a, V b) { return upper_halves(a, b) >> (LEVEL_SHIFT - 16) & 1023; }
INLINE uint64_t paired_index(uint64_t n) { return n - n % (2 * LANES) + n % LANES * 2 + n / LANES % 2; }

// The same for the last `count` numbers of a row, and zeros for the rest. The matrix has `left` numbers from there.
INLINE Pairs last_levels(const float *numbers, uint32_t count, i64 left) {
  const Pairs is_inside = (Pairs)(lane_numbers() * 0x10001 + (LANES << 16)) < int16_t(count);
  if (left >= 2 * LANES) return levels_of(load(numbers), load(numbers + LANES)) & is_inside;
  return levels_of(load(numbers, left), load(numbers + LANES, left - LANES)) & is_inside;
}

struct RowLevels {
  int16_t top, typical;
};

// Also writes all `levels`.
INLINE RowLevels measure_row(const float *row, i64 columns, i64 left, int16_t *levels) {
  const i64 STRETCH = 32 * 2 * LANES;  // so that its sums fit into their lanes, and their total into 20 bits
  Pairs tops = {};
  i64 sum = 0, count = 0;
  for (i64 column = 0; column < columns;) {
    Pairs sums = {}, counts = {};
    const auto add = [&](Pairs next) INLINED {
      fetch(row + column + NEARBY, 2 * LANES);
      write(levels + column, next);
      tops = most(tops, next), sums += next, counts += least(next, Pairs{} + 1);
      column += 2 * LANES;
    };
    const i64 end = smaller(column + STRETCH, columns);
    while (column + 2 * LANES <= end) add(levels_of(load(row + column), load(row + column + LANES)));
    if (column < end) add(last_levels(row + column, end - column, left - column));
    // One sum for both: the levels in its lower 20 bits, and their count above.
    const Words both = ((Words)sums & 0xFFFF) + ((Words)sums >> 16) + ((Words)(counts + swapped(counts)) << 20);
    const uint32_t total = sum_of_lanes(both)[0];
    sum += total & 0xFFFFF, count += total >> 20;
  }
  const int32_t top = most_of_lanes(most(tops, swapped(tops)))[0], mean = double(sum) / double(larger(count, 1));
  return {int16_t(top), int16_t(most(mean, top - MOST_EXCESS))};
}

// `scratch` has room for 3 · (rows + columns) + 2 · NEARBY numbers.
void measure(const TensorPlace tensor, const float *matrix, int16_t *scratch, uint8_t *measures) {
  const i64 rows = tensor.rows, columns = tensor.columns, padded = pieces(columns, 2 * LANES) * 2 * LANES;
  const i64 group = larger(NEARBY / padded, 1);  // of short rows, so that none waits for its mean
  int16_t *column_tops = scratch, *column_excesses = column_tops + padded, *levels = column_excesses + padded;
  RowLevels *of_rows = (RowLevels *)(levels + group * padded);
  for (i64 i = 0; i < columns; i += 2 * LANES)
    write(column_tops + i, Pairs{}), write(column_excesses + i, Pairs{} - 128);

  int32_t highest = 0;
  for (i64 first = 0; first < rows; first += group) {
    const i64 end = smaller(first + group, rows);
    for (i64 row = first; row < end; row++) {
      const i64 start = row * columns;
      of_rows[row] = measure_row(matrix + start, columns, tensor.size - start, levels + (row - first) * padded);
    }
    for (i64 row = first; row < end; row++) {
      const RowLevels of_row = of_rows[row];
      highest = most<int32_t>(highest, of_row.top);
      for (i64 i = 0; of_row.top && i < columns; i += 2 * LANES) {
        const Pairs next = read<Pairs>(levels + (row - first) * padded + i);
        write(column_tops + i, most(read<Pairs>(column_tops + i), next));
        write(column_excesses + i, most(read<Pairs>(column_excesses + i), next - of_row.typical));
      }
    }
  }

  uint8_t *tops = measures, *excesses = measures + rows + columns;
  const int32_t base = most((highest | 3) - 255, LOWEST_BASE);
  for (i64 row = 0; row < rows; row++) {
    tops[row] = most(of_rows[row].top - base, 0);
    excesses[row] = of_rows[row].top - of_rows[row].typical + 128;
  }
  for (i64 column = 0; column < columns; column++) {
    tops[rows + column] = most(column_tops[paired_index(column)] - base, 0);
    excesses[rows + column] = column_excesses[paired_index(column)] + 128;
  }
}

// The levels of the scales for a chunk. It reads and writes whole vectors of Bytes, also past the end.
template <class Bytes>
void find_levels_by(const TensorPlace &tensor, const uint8_t *message, i64 start, i64 count, uint8_t *levels) {
  const i64 rows = tensor.rows, columns = tensor.columns;
  const uint8_t *tops = message + tensor.first_measure, *excesses = tops + rows + columns;
  for (i64 row = start / columns, first = start % columns; count; row++, first = 0) {
    const i64 length = smaller(columns - first, count);
    const Bytes top = Bytes{} + tops[row], excess = Bytes{} + excesses[row];
    for (i64 i = 0; i < length; i += sizeof(Bytes)) {
      const Bytes row_bounds = minus(top, minus(excess, read<Bytes>(excesses + rows + first + i)));
      write(levels + i, least(row_bounds, read<Bytes>(tops + rows + first + i)));
    }
    levels += length, count -= length;
  }
}

// At least a bit for each number and 18 bytes follow the measures, so reading past these stays within the message.
INLINE void find_levels(const TensorPlace &tensor, const uint8_t *message, i64 start, i64 count, uint8_t *levels) {
  const bool has_room = tensor.size / 8 >= i64(sizeof(ManyBytes));
  (has_room ? find_levels_by<ManyBytes> : find_levels_by<FewBytes>)(tensor, message, start, count, levels);
}

INLINE Words divisors(Words levels) { return levels << LEVEL_SHIFT | 256 << LEVEL_SHIFT; }
INLINE V scales(Words levels) { return (V)unless_zero(divisors(levels), levels); }

INLINE V reciprocals(Words levels) {  // of the divisors. Four levels more only lower the exponent
  const Words first = lane_numbers() % 4, table = (Words)(1 / (V)divisors(first)) + (first << LEVEL_SHIFT);
  return (V)(looked_up(table, levels) - (levels << LEVEL_SHIFT));
}

}  // namespace
