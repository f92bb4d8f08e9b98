//! A core's lanes. Most are unused, so a turn visits only the *active* ones. Any mutable access
//! makes a lane active, and it stays so until it has nothing left to do.

use std::ops::{Deref, Index, IndexMut};
use std::slice;

use super::LaneState;

/// The lanes in ascending order.
pub(in crate::engine) struct Lanes {
    all: Vec<LaneState>,
    is_active: Vec<bool>,
}

impl Lanes {
    pub fn new(all: Vec<LaneState>) -> Lanes {
        Lanes { is_active: vec![true; all.len()], all }
    }

    pub fn iter_mut(&mut self) -> slice::IterMut<'_, LaneState> {
        self.is_active.fill(true);
        self.all.iter_mut()
    }

    pub fn is_active(&self, index: usize) -> bool {
        self.is_active[index]
    }

    pub fn active(&self) -> impl Iterator<Item = &LaneState> {
        self.all.iter().zip(&self.is_active).filter(|(_, it)| **it).map(|(state, _)| state)
    }

    pub fn active_mut(&mut self) -> impl Iterator<Item = &mut LaneState> {
        self.all.iter_mut().zip(&self.is_active).filter(|(_, it)| **it).map(|(state, _)| state)
    }

    /// Deactivates the lanes that have nothing to do. Called at the end of a turn.
    pub fn deactivate_settled(&mut self) {
        for (state, is_active) in self.all.iter().zip(&mut self.is_active) {
            *is_active = *is_active && !state.is_settled();
        }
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
        self.is_active[index] = true;
        &mut self.all[index]
    }
}

impl<'a> IntoIterator for &'a Lanes {
    type Item = &'a LaneState;
    type IntoIter = slice::Iter<'a, LaneState>;

    fn into_iter(self) -> Self::IntoIter {
        self.all.iter()
    }
}

impl<'a> IntoIterator for &'a mut Lanes {
    type Item = &'a mut LaneState;
    type IntoIter = slice::IterMut<'a, LaneState>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}
