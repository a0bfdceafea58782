//! Random numbers from SplitMix64. A library's generator may change with its version, and a seed must name the same
//! world for good.

use std::f64::consts::TAU;

use isthmus_model::service::affinity::portable_hash;

const GOLDEN: u64 = 0x9E37_79B9_7F4A_7C15;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Dice(u64);

impl Dice {
    /// Returns the numbers for one `part` of a world. A new part leaves the numbers of all others as they are.
    pub(crate) fn new(seed: u64, part: &str) -> Self {
        Self(portable_hash(part.as_bytes())).branch(seed)
    }

    /// Returns independent numbers for the thing with this `number`, without using up any of these.
    pub(crate) fn branch(self, number: u64) -> Self {
        Self(Self(self.0 ^ number.wrapping_add(1).wrapping_mul(GOLDEN).rotate_left(32)).bits())
    }

    pub(crate) fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GOLDEN);
        let mut bits = self.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        bits ^ (bits >> 31)
    }

    /// Returns a number above 0 and below 1.
    pub(crate) fn unit(&mut self) -> f64 {
        ((self.bits() >> 12) as f64 + 0.5) / (1_u64 << 52) as f64
    }

    pub(crate) fn chance(&mut self, probability: f64) -> bool {
        self.unit() < probability
    }

    pub(crate) fn below(&mut self, count: usize) -> usize {
        (self.unit() * count as f64) as usize
    }

    pub(crate) fn one_of<T: Copy>(&mut self, options: &[T]) -> T {
        options[self.below(options.len())]
    }

    /// Returns the index of one of `weights`, each as likely as its weight.
    pub(crate) fn weighted(&mut self, mut weights: impl Iterator<Item = u32> + Clone) -> usize {
        let draw = self.below(weights.clone().sum::<u32>() as usize);
        let mut end = 0;
        let is_hit = |weight| {
            end += weight as usize;
            draw < end
        };
        weights.position(is_hit).unwrap_or(0)
    }

    pub(crate) fn between(&mut self, low: f64, high: f64) -> f64 {
        low + (high - low) * self.unit()
    }

    /// Returns a number whose logarithm is uniform, so that each order of magnitude is equally likely.
    pub(crate) fn magnitude(&mut self, low: f64, high: f64) -> f64 {
        low * (high / low).powf(self.unit())
    }

    /// Returns a whole number from `low` to `high` in the same way.
    pub(crate) fn count(&mut self, low: usize, high: usize) -> usize {
        self.magnitude(low as f64, high as f64 + 1.0) as usize
    }

    pub(crate) fn exponential(&mut self, mean: f64) -> f64 {
        -mean * self.unit().ln()
    }

    pub(crate) fn log_normal(&mut self, median: f64, sigma: f64) -> f64 {
        let normal = (-2.0 * self.unit().ln()).sqrt() * (TAU * self.unit()).cos();
        median * (sigma * normal).exp()
    }
}
