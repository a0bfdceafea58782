//! Values whose IDs may outlive them, because events that are already scheduled name them.

use std::fmt;
use std::marker::PhantomData;
use std::ops::{Index, IndexMut};

use slab::Slab;

pub(super) struct Id<T> {
    slot: u32,
    /// Tells the value from later ones in its slot.
    serial: u32,
    _of: PhantomData<T>,
}

impl<T> Id<T> {
    /// The index of the value among those that exist at once.
    pub(super) fn slot(self) -> usize {
        self.slot as usize
    }
}

impl<T> Clone for Id<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Id<T> {}

impl<T> PartialEq for Id<T> {
    fn eq(&self, other: &Self) -> bool {
        self.serial == other.serial
    }
}

impl<T> fmt::Debug for Id<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{}", self.serial)
    }
}

pub(super) struct Arena<T> {
    values: Slab<(u32, T)>,
    last_serial: u32,
}

impl<T> Default for Arena<T> {
    fn default() -> Self {
        Self { values: Slab::new(), last_serial: 0 }
    }
}

impl<T> Arena<T> {
    pub(super) fn insert(&mut self, value: T) -> Id<T> {
        self.last_serial += 1;
        let slot = self.values.insert((self.last_serial, value)) as u32;
        Id { slot, serial: self.last_serial, _of: PhantomData }
    }

    pub(super) fn get(&self, id: Id<T>) -> Option<&T> {
        self.values.get(id.slot()).filter(|(serial, _)| *serial == id.serial).map(|(_, value)| value)
    }

    pub(super) fn get_mut(&mut self, id: Id<T>) -> Option<&mut T> {
        self.values.get_mut(id.slot()).filter(|(serial, _)| *serial == id.serial).map(|(_, value)| value)
    }

    pub(super) fn remove(&mut self, id: Id<T>) -> Option<T> {
        self.get(id)?;
        Some(self.values.remove(id.slot()).1)
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Lists the values that `fits`, oldest first.
    pub(super) fn find_all(&self, fits: impl Fn(&T) -> bool) -> Vec<Id<T>> {
        let fitting = self.values.iter().filter(|(_, (_, value))| fits(value));
        let mut ids: Vec<_> =
            fitting.map(|(slot, (serial, _))| Id { slot: slot as u32, serial: *serial, _of: PhantomData }).collect();
        ids.sort_by_key(|id| id.serial);
        ids
    }
}

impl<T> Index<Id<T>> for Arena<T> {
    type Output = T;

    fn index(&self, id: Id<T>) -> &T {
        self.get(id).expect("the value exists")
    }
}

impl<T> IndexMut<Id<T>> for Arena<T> {
    fn index_mut(&mut self, id: Id<T>) -> &mut T {
        self.get_mut(id).expect("the value exists")
    }
}
