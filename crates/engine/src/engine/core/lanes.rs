//! A core's lanes. Most are unused, so a turn visits only the *active lanes*. Any mutable access
//! makes a lane active, and it stays so until it has nothing left to do.

use std::ops::{Deref, Index, IndexMut};
use std::slice;

use super::LaneState;

/// The lanes in ascending order.
pub(in crate::engine) struct Lanes {
    all: Vec<LaneState>,
    /// The indexes of the active lanes, ascending.
    active: Vec<usize>,
}

impl Lanes {
    pub fn new(all: Vec<LaneState>) -> Lanes {
        Lanes { active: (0..all.len()).collect(), all }
    }

    /// Iterates over all lanes, which makes them all active.
    pub fn iter_mut(&mut self) -> slice::IterMut<'_, LaneState> {
        self.active.clear();
        self.active.extend(0..self.all.len());
        self.all.iter_mut()
    }

    /// The index of the first active lane at or after `from`.
    pub fn next_active(&self, from: usize) -> Option<usize> {
        self.active.get(self.active.partition_point(|index| *index < from)).copied()
    }

    pub fn active(&self) -> impl Iterator<Item = &LaneState> {
        self.active.iter().map(|index| &self.all[*index])
    }

    pub fn active_mut(&mut self) -> impl Iterator<Item = &mut LaneState> {
        // Indexing cannot return several mutable borrows, so one iterator skips from lane to lane.
        let mut rest = self.all.iter_mut();
        let mut passed = 0;
        self.active.iter().map_while(move |index| {
            let skipped = index - passed;
            passed = index + 1;
            rest.nth(skipped)
        })
    }

    /// Deactivates the lanes that have nothing to do. Called at the end of a turn.
    pub fn deactivate_settled(&mut self) {
        self.active.retain(|index| !self.all[*index].is_settled());
    }
}

impl Deref for Lanes {
    type Target = [LaneState];

    fn deref(&self) -> &[LaneState] {
        &self.all
    }
}

impl Index<usize> for Lanes {
    type Output = LaneState;

    fn index(&self, index: usize) -> &LaneState {
        &self.all[index]
    }
}

impl IndexMut<usize> for Lanes {
    fn index_mut(&mut self, index: usize) -> &mut LaneState {
        if let Err(place) = self.active.binary_search(&index) {
            self.active.insert(place, index);
        }
        &mut self.all[index]
    }
}

impl<'a> IntoIterator for &'a mut Lanes {
    type Item = &'a mut LaneState;
    type IntoIter = slice::IterMut<'a, LaneState>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}
