//! Draws the events of a world. The first one begins the measurement.

use std::ops::Range;

use http::Method;

use super::generate::{Habits, KIND_NAMES};
use super::{Effect, Failure, Fault, Form, Kind, Load, Spacing, World};
use crate::dice::Dice;

impl World {
    pub(super) fn draw_events(&mut self, dice: &mut Dice, habits: &[Habits]) {
        let Range { start, end } = self.measured;
        let count = dice.one_of(&[0, 1, 1, 1, 1, 1, 2, 2]);
        for number in 0..count {
            let at = if number == 0 { start } else { dice.between(start, f64::midpoint(start, end)) };
            match dice.below(20) {
                0..9 => self.draw_instance_fault(dice, at),
                9..13 => self.draw_path_fault(dice, at, habits),
                13..15 => self.draw_dependency_fault(dice, at),
                15..17 => self.draw_scaling(dice, at),
                _ => self.draw_spike(dice, at),
            }
        }
    }

    /// Returns a fault of a whole region that lasts, returns or flaps.
    fn draw_fault(&self, dice: &mut Dice, at: f64, effect: Effect) -> Fault {
        let left = self.measured.end - at;
        let course = dice.below(10);
        let returns_after = dice.magnitude(2.0, 0.7 * left);
        let flap = dice.magnitude(1.0, left / 4.0);
        Fault {
            service: dice.below(self.services.len()),
            region: Some(dice.below(self.regions.len())),
            share: 1.0,
            kind: None,
            effect,
            during: at..if course < 3 { at + returns_after } else { f64::INFINITY },
            flap: (course >= 8).then_some(flap),
        }
    }

    fn draw_instance_fault(&mut self, dice: &mut Dice, at: f64) {
        let effect = match dice.below(10) {
            0..3 => Effect::Die,
            3 => Effect::LosePower,
            4..6 => Effect::Hang,
            6..8 => draw_slowdown(dice),
            _ => draw_failures(dice),
        };
        let share = if dice.chance(0.4) { dice.between(0.05, 0.8) } else { 1.0 };
        let fault = self.draw_fault(dice, at, effect);
        self.faults.push(Fault { share, ..fault });
    }

    /// Adds a further path, which fails, hangs or crashes its instance.
    fn draw_path_fault(&mut self, dice: &mut Dice, at: f64, habits: &[Habits]) {
        let [.., name] = KIND_NAMES;
        let method = if dice.chance(0.6) { Method::GET } else { Method::POST };
        let added = Kind::new(method, name, Form::Unary, self.kinds[0].median, self.kinds[0].sigma);
        let kind = self.kinds.iter().position(|known| known.path == added.path).unwrap_or_else(|| {
            self.kinds.push(added);
            self.kinds.len() - 1
        });

        let effect = match dice.below(3) {
            0 => Effect::Fail(1.0, draw_failure(dice)),
            1 => Effect::Hang,
            _ => Effect::Crash(dice.magnitude(1.0, 60.0)),
        };
        let fault = self.draw_fault(dice, at, effect);
        let victims = fault.region.filter(|_| dice.chance(0.35));
        let senders = fault.region.filter(|_| dice.chance(0.5));
        self.faults.push(Fault { region: victims, kind: Some(kind), ..fault });

        let share = dice.magnitude(0.002, 0.2);
        let crash_rate = dice.magnitude(1.0 / 120.0, 0.2);
        let job_steps = dice.chance(0.3).then(|| dice.count(5, 50));
        for region in (0..self.regions.len()).filter(|region| senders.is_none_or(|own| own == *region)) {
            // The path takes its calls from the first kind, so that it makes no instance busier.
            let Some(first) = self.loads.iter_mut().find(|load| load.region == region) else { continue };
            let call_rate = share * first.rate * first.steps as f64;
            if !matches!(effect, Effect::Crash(_)) {
                first.rate *= 1.0 - share;
            }

            let usual = habits[region].load(self, region, kind, call_rate);
            let single = Load { spacing: Spacing::Random, steps: 1, deadline: f64::INFINITY, ..usual.clone() };
            self.loads.push(match (effect, job_steps) {
                (Effect::Crash(_), _) => Load { rate: crash_rate, during: at..self.measured.end, ..single },
                (_, Some(steps)) => Load { rate: call_rate / steps as f64, steps, outlasts_failures: true, ..single },
                (_, None) => usual,
            });
        }
    }

    /// Adds the failure of a dependency that all regions share. It strikes all instances alike.
    fn draw_dependency_fault(&mut self, dice: &mut Dice, at: f64) {
        let effect = match dice.below(5) {
            0..3 => draw_failures(dice),
            3 => draw_slowdown(dice),
            _ => Effect::Hang,
        };
        let kind = dice.chance(0.4).then(|| dice.below(self.kinds.len()));
        let fault = self.draw_fault(dice, at, effect);
        self.faults.push(Fault { region: None, kind, ..fault });
    }

    fn draw_scaling(&mut self, dice: &mut Dice, at: f64) {
        let effect = if dice.chance(0.65) { Effect::ScaleDown } else { Effect::ScaleUp(dice.count(1, 10)) };
        let fault = self.draw_fault(dice, at, effect);
        self.faults.push(Fault { share: dice.between(0.1, 0.7), ..fault });
    }

    fn draw_spike(&mut self, dice: &mut Dice, at: f64) {
        let added = dice.magnitude(1.5, 10.0) - 1.0;
        let until = (at + dice.magnitude(3.0, 60.0)).min(self.measured.end);
        let region = dice.chance(0.6).then(|| dice.below(self.regions.len()));

        let usual = self.loads.iter().filter(|load| load.during.start == 0.0);
        let struck = usual.filter(|load| region.is_none_or(|own| own == load.region));
        let spike = |load: &Load| Load { rate: added * load.rate, during: at..until, is_spike: true, ..load.clone() };
        let spikes: Vec<Load> = struck.map(spike).collect();
        self.loads.extend(spikes);
    }
}

fn draw_slowdown(dice: &mut Dice) -> Effect {
    Effect::Slow(dice.magnitude(1.5, 50.0))
}

fn draw_failures(dice: &mut Dice) -> Effect {
    let share = if dice.chance(0.3) { 1.0 } else { dice.magnitude(0.03, 0.9) };
    Effect::Fail(share, draw_failure(dice))
}

fn draw_failure(dice: &mut Dice) -> Failure {
    let status = dice.one_of(&[500, 503]);
    dice.one_of(&[Failure::AtOnce(status), Failure::AtOnce(status), Failure::AfterWork(status), Failure::Reset])
}
