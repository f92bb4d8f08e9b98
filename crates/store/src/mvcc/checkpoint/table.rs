//! An immutable table of integers that uses as few bits as their ranges allow.

/// Rows of `N` integers. Each value is stored as its difference from the lowest value of its
/// column, in as many bits as the column's largest difference needs. A column whose values are all
/// equal thus takes no space. Reading a value is O(1).
#[derive(PartialEq)]
pub(super) struct Table<const N: usize> {
    columns: [Column; N],
    row_bits: usize,
    len: usize,
    /// The rows, packed without gaps. A value can span two words, so `get` always reads two.
    /// Padding at the end keeps the second one in bounds.
    words: Box<[u64]>,
}

#[derive(Clone, Copy, PartialEq)]
struct Column {
    lowest: i64,
    /// A mask of n one-bits, where n is the column's width in bits.
    mask: u64,
    /// The column's first bit in a row.
    start_bit: usize,
}

impl<const N: usize> Table<N> {
    /// Iterates over `rows` twice.
    pub(super) fn of(rows: impl Iterator<Item = [i64; N]> + Clone) -> Table<N> {
        let mut lowest = [i64::MAX; N];
        let mut highest = [i64::MIN; N];
        let mut len = 0;
        rows.clone().for_each(|row| {
            lowest = std::array::from_fn(|column| lowest[column].min(row[column]));
            highest = std::array::from_fn(|column| highest[column].max(row[column]));
            len += 1;
        });
        let mut row_bits = 0;
        let columns: [Column; N] = std::array::from_fn(|column| {
            let lowest = lowest[column].min(highest[column]);
            let unused_bits = highest[column].abs_diff(lowest).leading_zeros();
            let start_bit = row_bits;
            row_bits += 64 - unused_bits as usize;
            Column { lowest, mask: u64::MAX.checked_shr(unused_bits).unwrap_or(0), start_bit }
        });
        let widths = columns.map(|column| column.mask.count_ones());
        let mut words = vec![0; len * row_bits / 64 + 2].into_boxed_slice();
        // The word that is being filled, its index, and its number of used bits.
        let mut word = 0;
        let mut index = 0;
        let mut used = 0;
        rows.for_each(|row| {
            for column in 0..N {
                let bits = row[column].wrapping_sub(columns[column].lowest) as u64;
                word |= bits << used;
                used += widths[column];
                if used >= 64 {
                    words[index] = word;
                    index += 1;
                    used -= 64;
                    word = bits.checked_shr(widths[column] - used).unwrap_or(0);
                }
            }
        });
        words[index] = word;
        Table { columns, row_bits, len, words }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(super) fn get(&self, row: usize) -> Option<[i64; N]> {
        if row >= self.len {
            return None;
        }
        Some(self.columns.map(|column| {
            let bit = row * self.row_bits + column.start_bit;
            let words = &self.words[bit / 64..][..2];
            let bits = (u128::from(words[1]) << 64 | u128::from(words[0])) >> (bit % 64);
            column.lowest.wrapping_add_unsigned(bits as u64 & column.mask)
        }))
    }

    /// The size of its allocation.
    pub(super) fn heap_bytes(&self) -> usize {
        size_of_val(&*self.words)
    }
}

#[cfg(test)]
mod tests {
    use cored_random::Random;

    use super::*;

    #[test]
    fn values_of_every_width_are_read_back() {
        let mut random = Random::new(1);
        for bits in 0..64 {
            let mut row = || [7, random.below(1 << bits) as i64 - 5, random.index(3) as i64, 0];
            let mut rows: Vec<_> = (0..70).map(|_| row()).collect();
            rows[1][3] = i64::MIN;
            rows[2][3] = i64::MAX;
            let table = Table::of(rows.iter().copied());
            assert!((0..).map_while(|row| table.get(row)).eq(rows));
            assert!(table.heap_bytes() <= 70 * (bits + 2 + 64) / 8 + 16);
        }
        assert_eq!(Table::of([[3, -3]; 1000].into_iter()).heap_bytes(), 16);
    }
}
