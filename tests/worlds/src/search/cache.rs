//! Keeps each world's best splits in a file. They do not depend on Isthmus, and their search takes most of the time.
//!
//! A file has the parts of both splits, a byte each. They are run again when they are read, so no score is ever stale.

use std::fs;
use std::path::PathBuf;

use isthmus_model::service::affinity::portable_hash;

use super::{Scored, Search, best_splits};
use crate::run::{PageStart, Split, Way, run};
use crate::score::{Measure, Score};
use crate::world::World;

pub(crate) struct SplitCache {
    directory: PathBuf,
}

impl SplitCache {
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    /// Returns the best split of `world` for each measure, and searches for them if they are not known.
    pub(crate) fn best_splits(&self, world: &World, arrivals: &[PageStart], no_mesh: &Score) -> [Scored; 2] {
        let path = self.directory.join(format!("{}-{:016x}", world.seed, key(world, arrivals, no_mesh)));

        if let Some(splits) = fs::read(&path).ok().and_then(|bytes| decode(world, &bytes)) {
            let stored = Measure::ALL.map(|measure| {
                let mut search = Search::new(world, arrivals, no_mesh);
                search.evaluate(splits[measure as usize].clone());
                search.best(measure).clone()
            });
            // If a stored split harms a region or wins nothing, the file is out of date or damaged.
            if stored.iter().map(|(split, _)| split).eq(&splits) {
                return stored;
            }
        }

        let best = best_splits(world, arrivals, no_mesh);
        let bytes: Vec<u8> = best.iter().flat_map(|(split, _)| split.parts.concat().concat()).collect();
        if let Err(error) = fs::create_dir_all(&self.directory).and_then(|()| fs::write(&path, bytes)) {
            eprintln!(
                "cannot keep the best splits in {}: {error}; name another directory with --splits",
                path.display()
            );
        }
        best
    }
}

/// Returns a hash of what the best splits depend on: the world, the search, and how calls fare in and between regions.
fn key(world: &World, arrivals: &[PageStart], no_mesh: &Score) -> u64 {
    let regions = world.regions.len();
    let even = Split { parts: vec![vec![vec![1; regions]; regions]; world.services.len()] };
    let spread = Score::of(world, arrivals, &run(world, arrivals, Way::Split(&even)));
    portable_hash(format!("{world:?}{no_mesh:?}{spread:?}{}", include_str!("../search.rs")).as_bytes())
}

/// Returns `None` if the file was cut short, as when a run is interrupted.
fn decode(world: &World, bytes: &[u8]) -> Option<[Split; 2]> {
    let mut splits = Measure::ALL.map(|_| Split::none(world.services.len(), world.regions.len()));
    let mut bytes = bytes.iter();
    for part in splits.iter_mut().flat_map(|split| &mut split.parts).flatten().flatten() {
        *part = *bytes.next()?;
    }
    Some(splits)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::search::tests::dead_region;

    #[test]
    fn search_runs_again_only_for_a_changed_world_or_a_useless_file() {
        let directory = tempfile::tempdir().expect("a directory");
        let cache = SplitCache::new(directory.path().to_owned());
        let moved = |room| {
            let (world, arrivals, no_mesh) = dead_region(room);
            cache.best_splits(&world, &arrivals, &no_mesh).map(|(split, _)| split.parts[0][0][1])
        };
        assert_eq!([moved(1.5), moved(1.5)], [[32, 32]; 2]);

        let file = fs::read_dir(directory.path()).expect("readable").flatten().next().expect("a file").path();
        fs::write(&file, [28, 4, 0, 32].repeat(2)).expect("writable");
        assert_eq!(moved(1.5), [4, 4]);
        assert_eq!(moved(1.6), [32, 32]);

        let cut_short = vec![28, 4, 0, 32];
        let harmful = [32, 0, 32, 0].repeat(2);
        for content in [cut_short, harmful] {
            fs::write(&file, content).expect("writable");
            assert_eq!(moved(1.5), [32, 32]);
        }
    }
}
