//! Describes a world in words.

use std::fmt::{self, Display, Formatter};

use super::{Deployment, Effect, Failure, Fault, Form, Load, REGION_NAMES, Spacing, World};

/// A time in seconds, with two or three digits and its unit.
#[derive(Clone, Copy)]
struct Seconds(f64);

impl Display for Seconds {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.0 {
            ..0.01 => write!(f, "{:.1} ms", self.0 * 1e3),
            0.01..1.0 => write!(f, "{:.0} ms", self.0 * 1e3),
            1.0..10.0 => write!(f, "{:.1} s", self.0),
            _ => write!(f, "{:.0} s", self.0),
        }
    }
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn sidecars(has_sidecars: bool) -> &'static str {
    if has_sidecars { "with sidecars" } else { "without sidecars" }
}

fn region_words(region: Option<usize>) -> &'static str {
    region.map_or("all regions", |region| REGION_NAMES[region])
}

impl Display for World {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let events = self.event_words();
        if events.is_empty() {
            writeln!(f, "  Nothing happens.")?;
        }
        events.iter().try_for_each(|event| writeln!(f, "  {event}."))?;

        (0..self.regions.len()).try_for_each(|region| self.write_region(f, region))?;
        (0..self.services.len()).try_for_each(|service| self.write_service(f, service))?;

        let kinds = self.kinds.iter().enumerate().map(|(number, kind)| {
            let verb = match kind.form {
                Form::Unary => "takes",
                Form::Stream => "streams for",
                Form::LongPoll => "is a long poll of",
                Form::Subscription => "is a subscription of",
            };
            format!("{} {} {verb} {}", kind.method, kind.path, Seconds(self.usual_time(number)))
        });
        writeln!(f, "  {}.", kinds.collect::<Vec<_>>().join("; "))
    }
}

impl World {
    fn write_region(&self, f: &mut Formatter<'_>, number: usize) -> fmt::Result {
        let region = &self.regions[number];
        let loads = || self.loads.iter().filter(|load| load.region == number && !load.is_spike);
        let rate: f64 = loads().map(|load| load.rate * load.steps as f64).sum();
        let callers = counted(region.callers, "caller");
        write!(
            f,
            "  {}: {callers} {}, {rate:.1} calls/s",
            REGION_NAMES[number],
            sidecars(region.callers_have_sidecars)
        )?;

        if let Some(Load { spacing, steps, tries, patience, .. }) = loads().next() {
            if let Spacing::Bursts(size) = spacing {
                write!(f, " in bursts of {size}")?;
            }
            if *steps > 1 {
                write!(f, ", {steps} in a row")?;
            }
            write!(f, ", patience {}", Seconds(*patience))?;
            if *tries > 1 {
                write!(f, ", {tries} tries")?;
            }
        }

        let instances = counted(self.services[0].deployments[number].instances, "instance");
        write!(
            f,
            "; {instances} {}, {:.0} % busy",
            sidecars(region.servers_have_sidecars),
            100.0 * self.busy_share(number)
        )?;
        for (other, round_trip) in self.round_trips[number].iter().enumerate().take(number) {
            write!(f, "; {} to {}", Seconds(*round_trip), REGION_NAMES[other])?;
        }
        writeln!(f, ".")
    }

    /// The part of the first service's workers in `region` that its usual calls keep busy.
    pub(super) fn busy_share(&self, region: usize) -> f64 {
        let Deployment { instances, workers, shares_speed, .. } = self.services[0].deployments[region];
        let held = if shares_speed { self.services[0].work_share } else { 1.0 };
        let usual = self.loads.iter().filter(|load| load.region == region && load.during.start == 0.0);
        let at_work: f64 = usual.map(|load| load.rate * load.steps as f64 * self.kinds[load.kind].mean_work()).sum();
        held * at_work / (instances * workers) as f64
    }

    fn write_service(&self, f: &mut Formatter<'_>, number: usize) -> fmt::Result {
        let service = &self.services[number];
        let server = service.deployments[0];
        write!(f, "  Service {}", number + 1)?;
        if number > 0 {
            let counts: Vec<String> = service.deployments.iter().map(|one| one.instances.to_string()).collect();
            write!(f, " (instances: {})", counts.join(", "))?;
        }

        let beyond = if server.shares_speed { "at a shared speed" } else { "and a queue" };
        write!(f, " has {} {beyond}", counted(server.workers, "worker"))?;
        if service.pool.is_some() {
            write!(f, ", is called over TCP pools")?;
        }
        if let Some(shedding) = server.shedding {
            write!(f, ", answers {} beyond {} calls", shedding.status, shedding.calls_max)?;
        }
        if let Some(cold) = server.cold_start {
            write!(f, ", is {:.1} × slower for {} after a start", cold.slowdown, Seconds(cold.lasts))?;
        }
        writeln!(f, ", and {} departed callers.", if server.notices_departure { "notices" } else { "works for" })
    }

    /// Describes each event.
    fn event_words(&self) -> Vec<String> {
        let mut events: Vec<String> = self.faults.iter().map(|fault| self.fault_words(fault)).collect();
        for spike in self.loads.iter().filter(|load| load.is_spike && load.kind == 0) {
            let usual = self.loads.iter().find(|load| load.region == spike.region && load.kind == 0);
            let ratio = usual.map_or(0.0, |usual| 1.0 + spike.rate / usual.rate);
            let lasts = Seconds(spike.during.end - spike.during.start);
            let region = REGION_NAMES[spike.region];
            events.push(format!(
                "At {:.0} s, the load in {region} is {ratio:.1} × as high for {lasts}",
                spike.during.start
            ));
        }
        events
    }

    fn fault_words(&self, fault: &Fault) -> String {
        let of_service =
            if self.services.len() > 1 { format!(" of service {}", fault.service + 1) } else { String::new() };
        let subject = match fault.kind {
            Some(kind) => format!("calls to {}{of_service}", self.kinds[kind].path),
            None if matches!(fault.effect, Effect::ScaleUp(_)) || fault.share >= 1.0 => {
                format!("the instances{of_service}")
            }
            None => format!("{:.0} % of the instances{of_service}", 100.0 * fault.share),
        };

        let effect = match fault.effect {
            Effect::Die => "die".to_owned(),
            Effect::LosePower => "lose power".to_owned(),
            Effect::Hang => "hang".to_owned(),
            Effect::Slow(ratio) => format!("become {ratio:.1} × slower"),
            Effect::Fail(share, Failure::AtOnce(status)) => {
                format!("answer {:.0} % with {status} at once", 100.0 * share)
            }
            Effect::Fail(share, Failure::AfterWork(status)) => format!("answer {:.0} % with {status}", 100.0 * share),
            Effect::Fail(share, Failure::Reset) => format!("break {:.0} % near their end", 100.0 * share),
            Effect::Crash(restart) => format!("crash their instance for {}", Seconds(restart)),
            Effect::ScaleDown => "are scaled away".to_owned(),
            Effect::ScaleUp(added) => format!("get {added} more"),
        };
        let course = match fault.flap {
            Some(period) => format!(", on and off for {} each", Seconds(period)),
            None if fault.during.end.is_finite() => format!(", for {}", Seconds(fault.during.end - fault.during.start)),
            None => String::new(),
        };
        format!("At {:.0} s, {subject} in {} {effect}{course}", fault.during.start, region_words(fault.region))
    }

    /// Names the kind of the first event, by which a report groups worlds.
    pub(crate) fn event_name(&self) -> &'static str {
        let Some(fault) = self.faults.first().filter(|fault| fault.during.start == self.measured.start) else {
            return if self.loads.iter().any(|load| load.is_spike) { "a spike" } else { "none" };
        };
        let is_path = fault.kind.is_some_and(|kind| self.kinds[kind].path == "/legacy");
        match fault.effect {
            Effect::Crash(_) => "a path crashes its instance",
            Effect::Hang if is_path => "a path hangs",
            _ if is_path => "a path fails",
            _ if fault.region.is_none() => "a shared dependency fails",
            Effect::Die | Effect::LosePower => "instances die",
            Effect::Hang => "instances hang",
            Effect::Slow(_) => "instances slow down",
            Effect::Fail(..) => "instances fail a share",
            Effect::ScaleDown | Effect::ScaleUp(_) => "scaling",
        }
    }
}
