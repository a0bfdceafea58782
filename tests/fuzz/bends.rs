//! Generates nearly valid inputs by applying a few mutations to an entry of a target's corpus. Purely random bytes get
//! no further than the first check.

use std::fs;
use std::path::Path;

use bolero::generator::*;

/// One mutation. Positions wrap around at the end of the input.
#[derive(Clone, Debug, TypeGenerator)]
enum Bend {
    /// Replaces a byte.
    Set(u16, u8),
    /// Flips a bit.
    Flip(u16, u8),
    /// Increments or decrements a byte, which produces off-by-one lengths.
    Step(u16, bool),
    /// Inserts a byte.
    Insert(u16, u8),
    /// Removes up to 15 bytes.
    Remove(u16, u8),
    /// Repeats up to 15 bytes.
    Repeat(u16, u8),
    /// Truncates the input.
    Cut(u16),
    /// Replaces the tail with the tail of another corpus entry.
    Splice(u16, u8, u16),
}

/// A corpus entry and the mutations to apply to it.
#[derive(Clone, Debug, TypeGenerator)]
pub(crate) struct Bends {
    seed: u8,
    #[generator(produce::<Vec<Bend>>().with().len(0..6_usize))]
    bends: Vec<Bend>,
}

impl Bends {
    /// Returns the mutated input.
    pub(crate) fn of(&self, seeds: &[Vec<u8>]) -> Vec<u8> {
        let seed = |number: u8| &seeds[usize::from(number) % seeds.len()];
        let mut bytes = seed(self.seed).clone();
        for bend in &self.bends {
            bend.apply(&mut bytes, seed);
        }
        bytes
    }
}

impl Bend {
    fn apply<'s>(&self, bytes: &mut Vec<u8>, seed: impl Fn(u8) -> &'s Vec<u8>) {
        let len = bytes.len();
        let place = |at: u16| usize::from(at) % (len + 1);
        let piece = |at: u16, count: u8| place(at)..len.min(place(at) + usize::from(count % 16));
        match *self {
            Self::Set(at, to) => bytes.iter_mut().skip(place(at)).take(1).for_each(|byte| *byte = to),
            Self::Flip(at, bit) => bytes.iter_mut().skip(place(at)).take(1).for_each(|byte| *byte ^= 1 << (bit % 8)),
            Self::Step(at, up) => {
                let step = if up { 1 } else { u8::MAX };
                bytes.iter_mut().skip(place(at)).take(1).for_each(|byte| *byte = byte.wrapping_add(step));
            }
            Self::Insert(at, byte) => bytes.insert(place(at), byte),
            Self::Remove(at, count) => drop(bytes.drain(piece(at, count))),
            Self::Repeat(at, count) => {
                let piece = piece(at, count);
                let repeated = bytes[piece.clone()].to_vec();
                drop(bytes.splice(piece.end..piece.end, repeated));
            }
            Self::Cut(at) => bytes.truncate(place(at)),
            Self::Splice(at, other, from) => {
                let other = seed(other);
                bytes.truncate(place(at));
                bytes.extend_from_slice(&other[usize::from(from) % (other.len() + 1)..]);
            }
        }
    }
}

/// Returns a target's corpus, sorted by file name.
pub(crate) fn corpus(target: &str) -> Vec<Vec<u8>> {
    let above = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let fuzz = above.map(|directory| directory.join("tests/fuzz/__fuzz__")).find(|fuzz| fuzz.is_dir());
    let directory = fuzz.expect("the corpora are with the tests").join(target).join("corpus");
    let mut files: Vec<_> =
        fs::read_dir(directory).expect("a corpus").map(|file| file.expect("an entry").path()).collect();
    files.sort();
    assert!(!files.is_empty(), "{target} has no corpus");
    files.iter().map(|file| fs::read(file).expect("a readable file")).collect()
}
