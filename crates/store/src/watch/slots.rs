//! A generational slab. An entry can be looked up by its index, or by its number, which combines
//! the index with a generation. Renumbering an entry invalidates its earlier numbers.

/// A number's low bits are the index, and the rest is the generation. That wraps around, because
/// one slot can be reused 2⁴⁰ times in a few years. No number is kept for that long.
const INDEX_BITS: u32 = 24;

#[derive(Debug)]
struct NumberedSlot<T> {
    number: u64,
    entry: Option<T>,
}

impl<T> NumberedSlot<T> {
    fn renumber(&mut self) -> u64 {
        self.number = self.number.wrapping_add(1 << INDEX_BITS);
        self.number
    }
}

#[derive(Debug)]
pub(super) struct NumberedSlots<T> {
    slots: Vec<NumberedSlot<T>>,
    free: Vec<usize>,
}

impl<T> Default for NumberedSlots<T> {
    fn default() -> NumberedSlots<T> {
        NumberedSlots { slots: Vec::new(), free: Vec::new() }
    }
}

impl<T> NumberedSlots<T> {
    pub(super) fn insert(&mut self, entry: T) -> usize {
        let index = match self.free.pop() {
            Some(index) => index,
            None => {
                self.slots.push(NumberedSlot { number: self.slots.len() as u64, entry: None });
                self.slots.len() - 1
            }
        };
        assert!(index < 1 << INDEX_BITS, "more than 2^{INDEX_BITS} entries");
        let slot = &mut self.slots[index];
        slot.renumber();
        debug_assert!(slot.entry.is_none(), "a free slot is occupied");
        slot.entry = Some(entry);
        index
    }

    /// Gives the entry at `index` a new number, invalidating the old one.
    pub(super) fn renumber(&mut self, index: usize) -> u64 {
        self.slots[index].renumber()
    }

    pub(super) fn number(&self, index: usize) -> u64 {
        self.slots[index].number
    }

    /// The entry's index, or `None` if `number` is stale.
    #[inline]
    pub(super) fn find(&self, number: u64) -> Option<usize> {
        let index = (number & ((1 << INDEX_BITS) - 1)) as usize;
        let slot = self.slots.get(index)?;
        if slot.number == number && slot.entry.is_some() { Some(index) } else { None }
    }

    /// The entry, or `None` if `number` is stale.
    pub(super) fn by_number(&self, number: u64) -> Option<&T> {
        self.find(number).map(|index| self.get(index))
    }

    /// The entry at `index`, which must exist.
    #[inline]
    pub(super) fn get_mut(&mut self, index: usize) -> &mut T {
        self.slots[index].entry.as_mut().expect("stale index")
    }

    pub(super) fn get(&self, index: usize) -> &T {
        self.slots[index].entry.as_ref().expect("stale index")
    }

    pub(super) fn remove(&mut self, index: usize) -> T {
        self.free.push(index);
        self.slots[index].entry.take().expect("stale index")
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// All entries, in index order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.slots.iter().filter_map(|slot| slot.entry.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_number_is_not_found() {
        let mut slots = NumberedSlots::default();
        let a = slots.insert('a');
        let first = slots.renumber(a);
        assert_eq!(slots.find(first), Some(a));
        let second = slots.renumber(a);
        assert_eq!((slots.find(first), slots.find(second)), (None, Some(a)));

        assert_eq!(slots.remove(a), 'a');
        assert_eq!(slots.find(second), None);
        let b = slots.insert('b');
        assert_eq!(b, a, "indexes are reused");
        assert_eq!(slots.find(second), None, "numbers are not");
        let third = slots.renumber(b);
        assert_eq!(slots.find(third).map(|index| *slots.get_mut(index)), Some('b'));
        assert_eq!(slots.find(u64::MAX), None);
    }

    #[test]
    fn a_slot_is_still_found_after_its_last_generation() {
        let mut slots = NumberedSlots::default();
        let [_, index] = ['a', 'b'].map(|entry| slots.insert(entry));
        slots.slots[index].number |= u64::MAX << INDEX_BITS;
        let last = slots.number(index);
        let next = slots.renumber(index);
        assert_eq!((slots.find(last), slots.find(next)), (None, Some(index)));
    }
}
